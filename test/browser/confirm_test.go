package browser

import (
	"encoding/hex"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

func TestPagesAndConfirmationsNameTheCluster(t *testing.T) {
	cluster := sharedCluster(t)
	putKey(t, cluster.Open(), "named", "value")
	name := cluster.Endpoints()[0]
	b := openConsole(t, "/keys?key="+hex.EncodeToString([]byte("named")))
	b.waitText(".sidebar .cluster", name)
	b.waitFor(fmt.Sprintf("document.title.includes(%q)", name))
	b.waitFor("document.querySelector('.cluster code').textContent.trim()")
	b.click("main button", "Delete")
	b.waitText("dialog", name)
}

func TestAKeyThatExpiresDuringAnEditNeedsConsentToBecomePermanent(t *testing.T) {
	c, key := sharedCluster(t).Open(), []byte("expiring")
	put := func(expires time.Time) {
		if _, err := c.PutWith(t.Context(), key, []byte("value"), client.ExpiresAt(expires)); err != nil {
			t.Fatal(err)
		}
	}
	put(time.Now().Add(time.Hour))
	b := openConsole(t, "/keys?key="+hex.EncodeToString(key))
	b.click("button", "Edit")
	put(time.Now().Add(-time.Hour))
	b.confirmWrite("Save", "Save")
	b.waitText(".notice", "has expired")
	b.click("main button", "Save")
	b.click("dialog button", "Create")
	b.waitText("dialog .notice.bad", "becomes permanent")
	b.screenshot("keys-expired")
	if _, err := c.Get(t.Context(), key); !errors.Is(err, client.ErrNotFound) {
		t.Fatalf("without consent: %v", err)
	}
	b.click("dialog label", "permanent")
	b.click("dialog button", "Create")
	b.waitFor("!document.querySelector('dialog')")
	expectValue(t, c, string(key), "value")
}

package browser

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/test/wait"
)

const (
	hostileBytes = "<img src=x onerror=alert(1)>\x1b[2J\u202e\xff"
	hostileShown = `<img src=x onerror=alert(1)>\x1b[2J\u202e`
)

func putKey(t *testing.T, c *client.Client, key, value string) {
	t.Helper()
	if _, err := c.Put(t.Context(), []byte(key), []byte(value)); err != nil {
		t.Fatal(err)
	}
}

func expectValue(t *testing.T, c *client.Client, key, want string) {
	t.Helper()
	if r, err := c.Get(t.Context(), []byte(key)); err != nil || string(r.Value) != want {
		t.Fatalf("%q is %q, want %q: %v", key, r.Value, want, err)
	}
}

// confirmWrite saves the editor's text, and waits for the dialog to close.
func (b *tab) confirmWrite(open, action string) {
	b.t.Helper()
	b.click("main button", open)
	b.click("dialog button", action)
	b.waitFor("!document.querySelector('dialog')")
}

func TestKeysRoundTripHostileBytes(t *testing.T) {
	c := sharedCluster(t).Open()
	key, value := "hostile/"+hostileBytes, "\ufeff<script>alert(1)</script>\r\n\"\\n\"\t"+hostileBytes
	putKey(t, c, key, value)
	b := openConsole(t, "/keys")
	b.click(".key-list a", "hostile/")
	b.click(".key-list a", hostileShown)
	b.waitText("pre.value", hostileShown+`\xff`)
	b.waitFor("!document.querySelector('main img, main script')")
	b.screenshot("keys-hostile")
	b.click("button", "Edit")
	b.click("button", "Hex")
	b.click("button", "Text")
	b.waitText(".notice", "cannot hold")
	b.click("button", "Escaped")
	b.eval(`((e) => { e.focus(); e.selectionStart = e.value.length; })(document.querySelector('textarea'))`, nil)
	b.press(`\x00`)
	b.confirmWrite("Save", "Save")
	expectValue(t, c, key, value+"\x00")

	b.click("button", "New key")
	b.eval(`((e) => { e.selectionStart = e.value.length; })(document.activeElement)`, nil)
	b.press(`new\xfe` + "\tvalue")
	b.confirmWrite("Save", "Create")
	expectValue(t, c, "hostile/new\xfe", "value")
}

func TestKeysConflictHistoryAndRestore(t *testing.T) {
	c := sharedCluster(t).Open()
	const key, first = "shop/config", `{"id":9007199254740993,"currency":"EUR","regions":["eu","us"]}`
	for _, other := range []string{"shop/orders/1", "shop/users/1", "shop/banner", key} {
		putKey(t, c, other, first)
	}
	b := openConsole(t, "/keys?live=1&key="+hex.EncodeToString([]byte(key)))
	b.waitText("pre.value", `"id": 9007199254740993,`)
	b.waitText(".card", "No changes yet")
	b.click("button", "Edit")
	b.eval("document.querySelector('textarea').select()", nil)
	b.press("mine")
	putKey(t, c, key, `{"id":9007199254740993,"currency":"USD","regions":["eu","us"]}`)
	b.waitText(".key-changes", "USD")
	b.screenshot("keys-edit")
	b.confirmWrite("Save", "Save")
	b.waitText(".notice", "Nothing was written")
	b.waitText(".diff .ok", "USD")
	b.screenshot("keys-conflict")
	b.confirmWrite("Save", "Save")
	expectValue(t, c, key, "mine")

	b.confirmWrite("Delete", "Delete")
	if _, err := c.Get(t.Context(), []byte(key)); !errors.Is(err, client.ErrNotFound) {
		t.Fatalf("after the deletion: %v", err)
	}
	b.waitText(".empty", "does not exist")
	b.click("button", "History")
	b.waitText(".version .badge", "deleted")
	b.waitText(".version .diff .bad", "EUR")
	b.screenshot("keys-history")
	b.click(".version:last-of-type button", "Restore")
	b.screenshot("keys-restore")
	b.click("dialog button", "Restore")
	b.waitText(".version .badge", "current")
	expectValue(t, c, key, first)
	b.click("button", "Value")
	b.screenshot("keys")
}

func TestKeysOffersStaleReadsWithoutAQuorum(t *testing.T) {
	cluster := newCluster(t)
	putKey(t, cluster.Open(), "survivor", "still here")
	b := openTab(t, startConsole(t, cluster))
	b.waitText("nav", "Keys")
	cluster.AwaitHealthy(time.Minute)
	cluster.Nodes[1].Kill()
	cluster.Nodes[2].Kill()
	wait.For(t, "the survivor's leases to end", func() bool { // until then it serves current reads
		held, err := cluster.Nodes[0].Metric("flotilla_leases_held")
		return err == nil && held == 0
	})
	b.visit("/keys?stale=1")
	b.waitText(".key-list a", "survivor")
	b.click("a", "Read current data")
	b.waitText(".fallback", "quorum")
	b.screenshot("keys-no-quorum")
	b.click("a", "Read stale data")
	b.click(".key-list a", "survivor")
	b.waitText("pre.value", "still here")
}

func TestActivityShowsHostileNamesAsText(t *testing.T) {
	cluster := newCluster(t, "--slow-request", "1us")
	c := cluster.Open()
	var running sync.WaitGroup
	ctx, cancel := context.WithCancel(t.Context())
	defer running.Wait()
	defer cancel()
	running.Go(func() {
		tick := time.Tick(5 * time.Millisecond)
		for i := 0; ctx.Err() == nil; i++ {
			_, _ = c.Put(ctx, []byte(hostileBytes), nil)
			_, _ = c.Get(ctx, fmt.Appendf(nil, "users/%d", i%8))
			<-tick
		}
	})
	for _, name := range []string{"<b>worker</b>\x1b", "billing"} {
		session, err := c.NewSession(ctx, time.Minute, client.WithSessionName(name))
		if err != nil {
			t.Fatal(err)
		}
		running.Go(func() { _, _ = recipes.NewMutex(c, []byte(hostileBytes)).Lock(ctx, session) })
	}
	b := openTab(t, startConsole(t, cluster))
	b.click("nav a", "Activity")
	for _, section := range []struct{ tab, name, selector, text string }{
		{"Hot keys", "hot", "td", hostileShown},
		{"Slow requests", "slow", "tr:has(.stage-bar i)", hostileShown},
		{"Clients", "clients", "td", "127.0.0.1:"},
		{"Locks", "locks", ".lock:has(.badge)", `<b>worker</b>\x1b`},
	} {
		b.click(".tabs a", section.tab)
		b.waitText(section.selector, section.text)
		b.waitFor("!document.querySelector('main img, bdi b')")
		b.screenshot("activity-" + section.name)
	}
	b.eval(find("button", "How to release")+".click()", nil) // a new finding could move the button
	b.waitText("dialog pre", "flotilla session end ")
	b.waitFor("document.querySelector('.lock .badge.warn')") // it has been held for long
	b.visit("/")
	b.waitText(".notice", "with 1 waiter")
	b.waitText(".notice", "flotilla session end ")
	b.waitFor("!document.querySelector('main img, .notice b')")
	b.screenshot("overview-stuck-lock")
}

package browser

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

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

func expectAbsent(t *testing.T, c *client.Client, key string) {
	t.Helper()
	if _, err := c.Get(t.Context(), []byte(key)); !errors.Is(err, client.ErrNotFound) {
		t.Fatalf("%q should not exist: %v", key, err)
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
	expectAbsent(t, c, key)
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

func TestRepeatingAWriteWhoseOutcomeWasUnknown(t *testing.T) {
	c := sharedCluster(t).Open()
	const key = "unknown/key"
	b := openConsole(t, "/")
	b.prepare(`{'/api/keys/write': (reply) => (window.losing
		? Response.json({error: 'outcome unknown', kind: 'unknown-outcome'}, {status: 504}) : reply)}`)
	b.visit("/keys?new=1")
	loseReply := func(open, action string) {
		t.Helper()
		b.eval("window.losing = true", nil)
		b.click("main button", open)
		b.click("dialog button", action)
		b.waitText("dialog .notice.bad", "safe to try again")
		b.eval("window.losing = false", nil)
	}
	b.fill("Key", key)
	b.fill("Value", "first")
	b.fill("TTL", "1h")
	loseReply("Save", "Create")
	b.screenshot("keys-unknown-outcome")
	b.click("dialog button", "Create")
	b.waitText(".toasts", "The key already has this value")

	b.click("main button", "Edit")
	b.fill("Value", "second")
	loseReply("Save", "Save")
	b.click("dialog button", "Cancel")
	b.fill("Value", "third")
	b.confirmWrite("Save", "Save")
	b.waitText("main .notice", "your earlier save, which did take effect")
	b.eval("document.querySelector('.toasts').replaceChildren()", nil)
	loseReply("Save", "Save")
	b.click("dialog button", "Save")
	b.waitText(".toasts", "The key already has this value")
	b.waitText("pre.value", "third")

	loseReply("Delete", "Delete")
	b.click("dialog button", "Delete")
	b.waitText(".toasts", "The key is already deleted")
	expectAbsent(t, c, key)
}

// inView is JavaScript that reports whether nothing hides an element.
func inView(element string) string {
	return `((e) => {
		const r = e?.getBoundingClientRect();
		return e?.contains(document.elementFromPoint(r.x + 20, r.y + r.height / 2));
	})(` + element + `)`
}

func TestTheKeyListTurnsToTheTopOfAPageAndIsOneTabStop(t *testing.T) {
	c := sharedCluster(t).Open()
	var puts []client.Op
	for i := range 350 {
		puts = append(puts, client.PutOp(fmt.Appendf(nil, "paged/%03d", i), nil))
	}
	if _, err := c.Atomic(t.Context(), puts); err != nil {
		t.Fatal(err)
	}
	b := openConsole(t, "/")
	expectTop := func(name, focus string) {
		t.Helper()
		b.waitFor(inView(find(".key-list tbody tr:first-child", name)))
		b.waitFor(fmt.Sprintf("document.activeElement.textContent === %q", focus))
		b.eval("document.querySelector('.key-list').scrollTop = 1e6", nil)
	}
	for _, size := range [][2]int64{{narrowWindow, 400}, {wideWindow, windowHeight}} {
		b.run(chromedp.EmulateViewport(size[0], size[1]))
		b.visit(fmt.Sprintf("/keys?prefix=%x", "paged/"))
		b.pointAt(".key-list tr", "099")
		b.click(".pager button", "Next")
		expectTop("100", "Next")
		b.press(kb.Enter)
		expectTop("200", "Next")
		b.press(kb.Enter)
		expectTop("300", "Next")
		b.press(kb.Enter) // on the last page
		b.click(".pager button", "Previous")
		expectTop("200", "Previous")
		b.press(kb.Enter)
		expectTop("100", "Previous")
	}

	b.press("j" + kb.End + kb.ArrowUp + kb.Home + kb.ArrowDown + kb.Enter)
	b.waitText(".key-detail:has(.properties) h2", "paged/101")
	b.screenshot("keys-paged")
	b.press("\t\t\t" + kb.Enter) // Previous, Next and Edit
	b.waitFor("document.activeElement.ariaLabel === 'Value'")
	b.click("main button", "Cancel")
	b.waitText(".key-detail button", "Edit")
	b.press("\t")
	b.waitFor("document.activeElement.textContent === 'Edit'")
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
	b.prepare(fmt.Sprintf(`{'/api/activity/clients': (r) =>
		({...r, clients: r.clients?.map((c) => ({...c, name: %q}))})}`, hostileBytes))
	b.visit("/")
	b.click("nav a", "Activity")
	for _, section := range []struct{ tab, name, selector, text string }{
		{"Hot keys", "hot", "td", hostileShown},
		{"Slow requests", "slow", "tr:has(.stage-bar i)", hostileShown},
		{"Clients", "clients", "td:has(.address)", hostileShown},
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

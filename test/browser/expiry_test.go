package browser

import (
	"fmt"
	"testing"
	"time"

	"github.com/chromedp/chromedp/kb"

	"github.com/flotilla-kv/flotilla/client"
)

// wrongClock puts the browser's clock ahead by window.wrongBy milliseconds.
const wrongClock = `window.wrongBy = 30 * 864e5;
	window.Date = ((Real) => class extends Real {
		static now = () => Real.now() + wrongBy;
		constructor(...args) { super(...(args.length ? args : [Date.now()])); }
	})(Date)`

func keyPath(key string) string { return fmt.Sprintf("/keys?key=%x", key) }

func putWithTTL(t *testing.T, c *client.Client, key, value string, ttl time.Duration) {
	t.Helper()
	if _, err := c.PutWith(t.Context(), []byte(key), []byte(value), client.TTL(ttl)); err != nil {
		t.Fatal(err)
	}
}

// lifetimeOf returns a key's expiry, and the TTL of its last write or 0.
func lifetimeOf(t *testing.T, c *client.Client, key string) (time.Time, time.Duration) {
	t.Helper()
	r, err := c.Get(t.Context(), []byte(key))
	if err != nil {
		t.Fatal(err)
	}
	return r.Expires, max(0, r.Expires.Sub(r.Version.Time()))
}

// fill replaces the text of the field with a label.
func (b *tab) fill(label, text string) {
	b.t.Helper()
	field := fmt.Sprintf(`document.querySelector('main [aria-label=%q]')`, label)
	b.waitFor(field)
	b.eval(field+".focus(); "+field+".select()", nil)
	b.press(kb.Backspace + text)
}

func TestAgesAndExpiriesFollowTheClustersClock(t *testing.T) {
	c := sharedCluster(t).Open()
	putWithTTL(t, c, "ages/week", "value", 7*24*time.Hour)
	putWithTTL(t, c, "ages/brief", "value", time.Hour)
	putWithTTL(t, c, "ages/renewed", "old", time.Hour)
	putKey(t, c, "ages/permanent", "value")
	b := openConsole(t, "/")
	b.run(evaluateOnLoad(wrongClock))
	b.prepare(`{'/api/clock': (c) => ({...c, now_millis: c.now_millis + (window.passed ?? 0)})}`)
	b.visit(keyPath("ages/brief"))
	b.waitText(".key-list tr", "weekexpires in 7 d")
	b.waitFor(`/\((just now|[\d mins]+ ago)\)/.test(document.querySelector('.properties')?.textContent)`)
	b.screenshot("keys-expiries")

	// Two hours pass for the page, in which one key has gone and another has been written again.
	if _, err := c.Delete(t.Context(), []byte("ages/brief")); err != nil {
		t.Fatal(err)
	}
	putWithTTL(t, c, "ages/renewed", "new", 50*time.Hour)
	b.eval(`wrongBy = -1e10; window.passed = 72e5;
		performance.now = ((now) => () => now() + passed)(performance.now.bind(performance))`, nil)
	b.waitText(".key-detail .empty", "This key has expired")
	b.waitText(".key-detail header .badge", "expired")
	b.waitText(".key-list tr", "briefexpired 1 h")
	b.waitText(".key-list tr", "renewedexpires in 2 d")
	b.waitText(".key-list tr", "permanent2 h")
	b.screenshot("keys-expired-while-open")
	b.click(".key-list a", "week")
	b.waitText(".properties", "(2 h")
	b.waitText(".properties", "expires in 6 d 22 h")

	var wrong []string
	b.eval(`import('/assets/format.js').then((fmt) => {
		performance.now = () => 0;
		fmt.setClock(2e12, 5e6); // the cluster time is ahead of the system clocks
		return Object.entries({1: '1 s', 59: '59 s', 60: '1 min', 61: '1 min 1 s', 629: '10 min', 3599: '1 h',
			5400: '1 h 30 min', 86399: '1 d', 604762: '7 d', 129600: '1 d 12 h', 315360000: '3,650 d'})
			.flatMap(([s, text]) => [[fmt.until(fmt.timeOfDay(2e12 + 1000 * s)), 'in ' + text],
				[fmt.ago(2e12 - 5e6 - 1000 * s), text + ' ago']])
			.filter(([got, want]) => got !== want).map((pair) => pair.join(', want '));
	})`, &wrong)
	if len(wrong) > 0 {
		t.Errorf("wrong relative times: %q", wrong)
	}
}

func TestTheEditorSetsKeepsAndRemovesATTL(t *testing.T) {
	c := sharedCluster(t).Open()
	const key = "ttl/key"
	if _, err := c.Delete(t.Context(), []byte(key)); err != nil { // of an earlier run
		t.Fatal(err)
	}
	b := openConsole(t, "/keys?new=1")
	b.fill("Key", key)
	b.fill("Value", "first")
	for _, bad := range []string{"0", "-5s", "soon", "1 2", "99999d"} {
		b.fill("TTL", bad)
		b.click("main button", "Save")
		b.waitText(".ttl-field [role=alert]", fmt.Sprintf("The TTL %q is not valid", bad))
		b.waitFor("document.activeElement.ariaInvalid === 'true' && !document.querySelector('dialog')")
	}
	b.screenshot("keys-ttl-invalid")
	save := func(ttl, action, promise string) (time.Time, time.Duration) {
		t.Helper()
		b.fill("TTL", ttl)
		b.click("main button", "Save")
		b.waitText("dialog", promise)
		b.click("dialog button", action)
		b.click("main button", "Edit")
		return lifetimeOf(t, c, key)
	}
	expires, ttl := save("7 d", "Create", "will expire 7d after")
	if ttl != 7*24*time.Hour {
		t.Errorf("the new key has a TTL of %v", ttl)
	}
	b.waitText(".ttl-field", "expires in 7 d")
	b.screenshot("keys-ttl-edit")
	b.fill("Value", "second")
	if kept, _ := save(" ", "Save", "Keep the key's expiry"); !kept.Equal(expires) {
		t.Errorf("an edit moved the expiry from %v to %v", expires, kept)
	}
	expectValue(t, c, key, "second")
	if _, ttl := save("5400", "Save", "will expire 1h30m after"); ttl != 90*time.Minute {
		t.Errorf("the changed TTL is %v", ttl)
	}
	if _, ttl := save("2 h 5 min", "Save", "will expire 2h5m after"); ttl != 125*time.Minute {
		t.Errorf("a TTL as the page prints it has become %v", ttl)
	}
	if expires, _ := save("none", "Save", "never expire"); !expires.IsZero() {
		t.Errorf("the key still expires at %v", expires)
	}

	session, err := c.NewSession(t.Context(), time.Minute)
	if err == nil {
		_, err = session.Put(t.Context(), []byte("ttl/session"), nil)
	}
	if err != nil {
		t.Fatal(err)
	}
	b.click("main button", "Cancel")
	b.click("main button", "Refresh")
	b.click(".key-list a", "ttl/") // the editor was opened at the top
	b.click(".key-list a", "session")
	b.click("main button", "Edit")
	b.waitText(".ttl-field:has(input:disabled)", "ends with its session")
	b.screenshot("keys-ttl-session")
	b.confirmWrite("Save", "Save")
	b.waitText(".properties", "Session")
	if err := session.End(t.Context()); err != nil {
		t.Fatal(err)
	}
	expectAbsent(t, c, "ttl/session")
	b.waitText(".key-detail .empty", "has ended")
	b.screenshot("keys-session-ended")
}

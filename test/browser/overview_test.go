package browser

import (
	"context"
	"fmt"
	"strconv"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"github.com/flotilla-kv/flotilla/test/testcluster"
)

const hostileSplit = "zz/<img src=x onerror=alert(1)>\x1b[31m\u202e"

// keepBusy reads and writes keys with the prefixes in turn, until stop is called.
func keepBusy(t *testing.T, c *testcluster.Cluster, prefixes ...string) (stop func()) {
	ctx, stop := context.WithCancel(t.Context())
	client, done := c.Open(), make(chan struct{})
	t.Cleanup(func() { <-done })
	go func() {
		defer close(done)
		for i := 0; ctx.Err() == nil; i++ {
			key := fmt.Appendf(nil, "%s%d", prefixes[i%len(prefixes)], i%97)
			_, _ = client.Put(ctx, key, key) // only the load matters
			_, _ = client.Get(ctx, key)
		}
	}()
	return stop
}

func split(t *testing.T, c *testcluster.Cluster, keys ...string) {
	t.Helper()
	for _, key := range keys {
		if r := c.Flotilla("ranges", "split", "--at", key); r.Code != 0 {
			t.Fatal(r.Stderr)
		}
	}
}

func TestOverviewRangesAndEvents(t *testing.T) {
	c := sharedCluster(t)
	split(t, c, "zx/orders/", "zy/users/", hostileSplit)
	b := openConsole(t, "/")
	stop := keepBusy(t, c, "zx/orders/", "zx/orders/", "zx/orders/", "zy/users/", "zz/z")
	b.waitText(".verdict", "3 of 3 nodes live")
	b.waitFor(`document.querySelectorAll('.plot .line')[1]?.getBBox().height > 0`)
	b.waitFor(`!document.querySelector('.stat-value')?.textContent.startsWith('0/')`)
	stop()
	b.screenshot("overview")

	b.press("gr")
	b.waitText("td", `"zz/<img src=x onerror=alert(1)>\x1b[31m\u202e"`)
	x, y := b.pointAt(".heat-row", "zx/orders/")
	b.run(chromedp.MouseEvent(chromedp.MouseMoved, x, y))
	b.waitText(".tooltip:not([hidden])", "served by")
	b.screenshot("ranges")
	b.click(".heat-row", "zx/orders/")
	b.waitText(".properties", "zy/users/")
	b.waitText("td .badge.info", "")
	b.waitText(".explanation", "n1")
	b.screenshot("range")

	b.eval("history.back()", nil)
	b.waitText("h2", "All ranges")
	b.press("/zy/users/7")
	b.waitFor(`document.querySelectorAll('.replicas').length === 1 && location.search.includes('q=zy')`)
	b.press(kb.Escape + "ge")
	b.waitText("td", "<img src=x onerror=alert(1)>")
	b.waitFor(`!document.querySelector('main img') && !/[\x1b\u202e]/.test(document.body.innerText)`)
	b.screenshot("events")

	b.visit("/ranges/%3Cimg%20src=x%3E")
	b.waitText(".error", `"<img src=x>" is not a range ID`)
}

func TestKeysAreQuotedLikeTheCLI(t *testing.T) {
	b := openConsole(t, "/")
	for _, key := range []string{
		"a b", "\"\\\x00\n\x7f", "\xff\xc3(\xe2\x82", "é世😀\ufffd", "\ufeff\u202e\u00a0\U000e0001", "\xed\xa0\x80",
	} {
		var got string
		b.eval(fmt.Sprintf("import('/assets/format.js').then((f) => f.quote('%x'))", key), &got)
		if want := strconv.Quote(key); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

func TestPagesWorkWithoutAQuorum(t *testing.T) {
	c := newCluster(t)
	c.Nodes[0].Kill()
	c.Nodes[1].Kill()
	b := openTab(t, startConsole(t, c))
	b.waitText(".verdict h2", "Unavailable")
	b.waitText(".verdict", "Start n1")
	b.waitText(".legend", "n3")
	b.screenshot("overview-no-quorum")
	b.press("gr")
	b.waitText(".replicas", "no quorum")
	b.screenshot("ranges-no-quorum")
	b.click(".row-link", "r2")
	b.waitText(".notice", "cannot serve reads or writes")
	b.waitText("td", "n3")

	c.Nodes[2].Kill()
	b.waitText(".banner", "Not updated since")
	b.waitText(".stale td", "n3")
}

func TestTheModeIsShownWithItsReasonAsText(t *testing.T) {
	c := newCluster(t)
	b := openTab(t, startConsole(t, c))
	if r := c.Flotilla("mode", "read-only", "--reason", "<b>moving</b>"); r.Code != 0 {
		t.Fatal(r.Stderr)
	}
	b.waitText(".mode-banner", "read-only (<b>moving</b>)")
}

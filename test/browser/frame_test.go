package browser

import (
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
)

// A busy machine causes warnings.
const signedIn = "/Healthy|warning/.test(document.querySelector('.health')?.textContent)"

func TestSignInSurvivesReloadsAndNewTabs(t *testing.T) {
	b := openConsole(t, "/")
	b.waitFor(signedIn)
	b.waitFor("location.search === ''")
	b.run(chromedp.Reload())
	b.waitFor(signedIn)
	other := openTab(t, b.origin+"/overview")
	other.waitFor(signedIn)

	other.press("?")
	other.waitText("dialog[open]", "Keyboard shortcuts")
	other.screenshot("help")
	other.press(kb.Escape)
	other.waitFor("!document.querySelector('dialog')")
	other.press("t")
	other.waitFor("document.documentElement.dataset.theme === 'dark'")
}

// Links that move under the pointer lead to the wrong page.
func TestTheFirstRepliesDoNotMoveTheNavigation(t *testing.T) {
	b := openConsole(t, "/")
	b.run(evaluateOnLoad(`const replying = new Promise((resolve) => { window.reply = resolve; });
		window.fetch = ((original) => (...args) => replying.then(() => original(...args)))(window.fetch)`))
	const tops = "[...document.querySelectorAll('.pages a')].map((e) => e.getBoundingClientRect().top).join()"
	for _, width := range []int64{wideWindow, narrowWindow} {
		var before, after string
		b.run(chromedp.EmulateViewport(width, windowHeight))
		b.visit("/keys")
		b.waitText("nav a", "Activity")
		b.eval(tops, &before)
		b.eval("reply()", nil)
		b.waitFor("document.querySelector('.cluster code')?.textContent.trim()")
		if b.eval(tops, &after); before != after {
			t.Errorf("in a window of %d pixels, the links moved from %s to %s", width, before, after)
		}
	}
}

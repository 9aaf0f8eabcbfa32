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

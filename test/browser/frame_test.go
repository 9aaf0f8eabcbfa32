package browser

import (
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
)

func TestSignInSurvivesReloadsAndNewTabs(t *testing.T) {
	b := openConsole(t, "/")
	b.waitText(".health", "Healthy")
	b.waitFor("location.search === ''")
	b.run(chromedp.Reload())
	b.waitText(".health", "Healthy")
	other := openTab(t, b.origin+"/overview")
	other.waitText(".health", "Healthy")

	other.press("?")
	other.waitText("dialog[open]", "Keyboard shortcuts")
	other.screenshot("help")
	other.press(kb.Escape)
	other.waitFor("!document.querySelector('dialog')")
	other.press("t")
	other.waitFor("document.documentElement.dataset.theme === 'dark'")
}

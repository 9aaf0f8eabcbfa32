package browser

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"github.com/flotilla-kv/flotilla/test/wait"
)

var readmePicture = flag.String("readme-picture", "", "save the README's picture of the Lab in this file")

func openLab(t *testing.T) *tab {
	b := openTab(t, startCommand(t, "demo", "--no-open"))
	b.waitFor("document.querySelectorAll('.cable.replicating').length === 4")
	return b
}

// nextStep runs a step of the story, and waits for its result.
func (b *tab) nextStep(step int) {
	b.t.Helper()
	b.click(".lab-story .primary", "")
	b.waitFor(fmt.Sprintf(`document.querySelector('.lab-story[data-step="%d"] .primary[aria-disabled=false]')`, step))
}

// labLeader returns the node that the page shows as the leader.
func (b *tab) labLeader() (id int) {
	b.t.Helper()
	b.waitFor("(window.leader = Number(document.querySelector('.lab-node.leads')?.dataset.node))")
	b.eval("window.leader", &id)
	return id
}

func labNode(id int) string { return fmt.Sprintf(`.lab-node[data-node="%d"]`, id) }

// postStatus posts to a route with the page's credentials, and returns the error's kind or "ok".
func (b *tab) postStatus(path, body string) (kind string) {
	b.t.Helper()
	b.eval(fmt.Sprintf(`import('/assets/api.js').then((api) => api.post(%q, %s)).then(() => 'ok', (e) => e.kind)`,
		path, body), &kind)
	return kind
}

func TestLabStory(t *testing.T) {
	b := openLab(t)
	b.screenshot("lab")
	b.visit("/activity/usage")
	b.waitFor(`/^orders\/[\d.]+ KiB.*4.0 MiB/.test(` + find("tr", "orders/") + `?.textContent)`)
	b.screenshot("demo-usage")
	b.visit("/ranges")
	b.waitText("td", "Node page")
	b.screenshot("demo-ranges")
	b.run(chromedp.EmulateViewport(narrowWindow, windowHeight))
	b.waitFor("((e) => e.scrollWidth <= e.clientWidth)(document.querySelector('nav.pages'))")
	b.run(chromedp.EmulateViewport(wideWindow, windowHeight))
	b.visit("/activity/clients")
	for _, name := range []string{"storefront", "checkout", "reports", "service-registry", "lab"} {
		b.waitText("td", "demo-"+name+" 127.0.0.1:")
	}
	b.screenshot("demo-clients")
	b.visit("/activity/hot")
	b.waitText("tbody tr:first-child", "products/limited-edition-sneakers")
	b.screenshot("demo-hot")
	b.visit("/lab")
	b.waitText(".lab-chapter", "split brain")
	b.nextStep(1)
	old := b.labLeader()
	b.nextStep(2)
	b.waitText(labNode(old)+".unplugged", "Knows no leader")
	b.waitText(".stat", fmt.Sprintf("n%d to n", old))
	successor := b.labLeader()
	b.nextStep(3)
	b.waitText(".lab-title", fmt.Sprintf("n%d serves neither", old))
	b.waitFor("[...document.querySelectorAll('.lab-request .badge')].filter((e) => e.textContent === 'not-leader').length === 4")
	b.waitText(".lab-chapter", "prevents a split brain")
	b.waitText(".stat-value", "Linearizable")
	b.waitText(".lab-notes", "about half a million on average")
	b.screenshot("lab-story")
	b.saveReadmePicture()
	b.run(chromedp.Reload())
	b.nextStep(4)
	b.waitText(".lab-title", fmt.Sprintf("n%d is in charge", successor))
	b.waitText(".lab-chapter", fmt.Sprintf("reads n%d, so the writes sent to n%d never took effect", successor, old))
	b.waitText(labNode(old), fmt.Sprintf("Follows n%d", successor))
	b.screenshot("lab-story-end")

	// A replay in which the user interferes before every step.
	b.nextStep(1)
	b.click(labNode(b.labLeader())+" button", "Kill")
	b.waitText(".lab-node", "Killed")
	b.nextStep(2)
	b.waitText(".lab-chapter", "undid your changes")
	b.click(".lab-node.unplugged button", "Plug in")
	b.waitFor("!document.querySelector('.lab-node.unplugged')")
	b.nextStep(3)
	b.waitText(".lab-title", "serves neither")
	b.click(labNode(b.labLeader())+" button", "Pause")
	b.waitText(".lab-node", "Paused")
	b.nextStep(4)
	b.waitText(".lab-title", "is in charge")
	b.waitText(".stat-value", "Linearizable")
	b.click(".lab-story button", "Finish")
	b.waitReply("/api/status", "!r.paused_by")

	// Another page suspends the story. Its button closes it, and keeps the user's own fault.
	b.nextStep(1)
	b.nextStep(2)
	b.waitFor("(window.old = Number(document.querySelector('.lab-node.unplugged')?.dataset.node))")
	b.eval("window.old", &old)
	b.click("nav.pages a", "Events")
	b.waitReply("/api/lab", "r.story.suspended && !r.nodes.some((n) => n.unplugged)")
	b.waitReply("/api/status", "!r.paused_by")
	b.click("nav.pages a", "Lab")
	b.waitText(".lab-chapter", "You were away")
	b.screenshot("lab-suspended")
	b.nextStep(3)
	b.waitText(".lab-title", "serves neither")
	b.click(".lab-node:not(.unplugged, .leads) button", "Unplug")
	b.waitFor("document.querySelectorAll('.lab-node.unplugged').length === 2")
	b.click(".lab-story button", "Leave the story")
	b.waitReply("/api/lab",
		fmt.Sprintf("r.nodes.filter((n) => n.unplugged).length === 1 && !r.nodes[%d].unplugged", old-1))
}

// waitReply waits until a JavaScript expression is true of r, the reply of a route.
func (b *tab) waitReply(path, condition string) {
	b.t.Helper()
	wait.NoError(b.t, condition, func() error {
		var wrong string
		b.eval(fmt.Sprintf(`import('/assets/api.js').then((api) => api.get(%q))
			.then((r) => (%s) ? '' : JSON.stringify(r), (e) => e.message)`, path, condition), &wrong)
		if wrong != "" {
			return errors.New(wrong)
		}
		return nil
	})
}

func (b *tab) saveReadmePicture() {
	if *readmePicture == "" {
		return
	}
	b.waitText(".health", "Degraded") // the verdict follows a fault by a few seconds
	var png []byte
	b.run(preferTheme("light"),
		chromedp.EmulateViewport(1360, 752, chromedp.EmulateScale(1.5)),
		evaluate("document.activeElement.blur(); scrollTo(0, 0)", nil), store(&png, chromedp.CaptureScreenshot()),
		chromedp.EmulateViewport(wideWindow, windowHeight))
	if len(png) > 300_000 {
		b.t.Errorf("the picture has %d bytes, which is too much for a README", len(png))
	}
	if err := os.WriteFile(*readmePicture, png, 0o644); err != nil {
		b.t.Fatal(err)
	}
}

func TestLabFaults(t *testing.T) {
	b := openLab(t)
	for _, body := range []string{`{do: 'kill', node: 6}`, `{do: 'cut', node: 1, peer: 1}`, `{do: 'melt', node: 1}`} {
		if kind := b.postStatus("/api/lab/fault", body); kind != "invalid" {
			t.Errorf("%s: %s, want invalid", body, kind)
		}
	}
	b.nextStep(1) // pauses placement, which might move the leader
	// Cut the leader's four cables from the keyboard. Clients still reach it, so the others elect a
	// leader only if the relays attribute every connection to the right node.
	old := b.labLeader()
	for peer := 1; peer <= 5; peer++ {
		if peer != old {
			cable := fmt.Sprintf(`document.querySelector('[data-cable="%d-%d"]')`, min(old, peer), max(old, peer))
			b.eval(cable+".focus()", nil)
			b.press(kb.Enter)
			b.waitFor(cable + ".classList.contains('cut')")
		}
	}
	b.waitText(labNode(old), "Knows no leader")
	b.waitFor(fmt.Sprintf(`document.querySelector('%s dd.toned')`, labNode(old))) // its log falls behind
	// The third cut began the measurement, and the fourth must not end it.
	b.waitText(".stat", fmt.Sprintf("n%d to n", old))
	b.waitText(".lab-title", "The story is paused")
	b.screenshot("lab-cut")

	b.click(labNode(b.labLeader())+" button", "Kill")
	b.waitText(".lab-node", "Killed")
	b.click(labNode(b.labLeader())+" button", "Pause")
	b.waitText(".lab-node", "Paused")
	b.waitText(".stat-value", "Failing")
	b.screenshot("lab-no-quorum")

	b.click("button", "Heal everything")
	b.waitFor("document.querySelectorAll('.cable.replicating').length === 4")
	b.waitText(".stat-value", "Succeeding")
	b.waitText(".stat-value", "Linearizable")
	b.click(`[data-cable="1-2"]`, "")
	b.waitFor("document.querySelector('.cable.cut')")
}

func TestPlainConsoleHasNoFaultControls(t *testing.T) {
	b := openConsole(t, "/")
	b.waitText("nav.pages", "Overview")
	b.waitFor("!" + find("nav.pages a", "Lab"))
	for _, path := range []string{"/api/lab/fault", "/api/lab/story"} {
		if kind := b.postStatus(path, `{do: 'heal'}`); kind != "not-found" {
			t.Errorf("POST %s: %s, want not-found", path, kind)
		}
	}
}

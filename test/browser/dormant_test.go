package browser

import (
	"fmt"
	"testing"
)

func TestDormantRanges(t *testing.T) {
	c := newCluster(t, "--merge-below=0", "--max-loaded-replicas=2")
	populate(t, c, 6)
	b := openTab(t, startConsole(t, c))
	b.visit("/ranges")
	b.waitText(".replicas", "dormant")
	row := find("tr.linked", "dormant")
	b.waitFor(fmt.Sprintf(`!/★|no leader|unavailable/.test(%s?.textContent ?? '★')`, row))
	b.screenshot("ranges-dormant")
	b.eval(row+".querySelector('.row-link').click()", nil)
	b.waitText("dd", "dormant")

	b.prepare(`{'/api/status': (s) => ({...s, findings: [],
		nodes: s.nodes.map((n) => ({...n, unconfirmed: n.id === 2 ? 5 : undefined}))})}`)
	b.visit("/")
	b.waitText(".verdict", "dormant")
	b.press("gn")
	b.waitText("th", "Dormant")
	b.waitText("td", " of 2")
	b.waitText("td", "catching up")
	b.screenshot("nodes-dormant")
	b.click(".row-link", "n1")
	b.waitText(".node-summary", "Loads")
}

package browser

import "testing"

func TestStoreKeysAreShownOnceANodeHasOne(t *testing.T) {
	b := openTab(t, startConsole(t, newCluster(t)))
	b.visit("/nodes")
	b.waitText(".row-link", "n1")
	b.waitFor(`![...document.querySelectorAll('th')].some((th) => th.textContent.includes('Store key'))`)

	b.prepare(`{'/api/status': (s) => ({...s,
		nodes: s.nodes.map((n) => ({...n, store_key_id: n.id === 2 ? '0123456789abcdef' : undefined}))})}`)
	b.visit("/nodes")
	b.waitText("th", "Store key")
	b.waitText("td", "0123456789abcdef")
	b.click(".row-link", "n1")
	b.waitText(".node-summary", "this node is not encrypted")
}

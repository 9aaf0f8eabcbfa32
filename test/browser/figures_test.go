package browser

import (
	"testing"

	"github.com/chromedp/chromedp"
)

func TestRatesOfRangesClaimNoMorePrecisionThanTheyHave(t *testing.T) {
	b := openConsole(t, "/")
	b.prepare(`((rows) => ({
		'/api/activity/usage': () => ({usage: rows.map((r, i) =>
			({...r, key_hex: '6' + (i + 1), label: i, size_bytes: 9, live_bytes: 9}))}),
		'/api/ranges': (p) => ({...p, ranges: rows.map((r, i) => ({...p.ranges[0], ...r, id: i + 1}))}),
	}))([{reads_per_second: 0, writes_per_second: 1, cpu_cores: 0},
		{reads_per_second: 7.4, writes_per_second: 1234, cpu_cores: 0.5}])`)
	for _, c := range []struct{ name, path, low, high string }{
		{"usage", "/activity/usage", "≈0–5/s≈0–5/s<0.01", "≈7/s≈1.23k/s≈0.5"},
		{"ranges", "/ranges", "≈0–5/s≈0–5/s", "≈7/s≈1.23k/s"},
	} {
		b.visit(c.path)
		b.waitText("tr", c.low)
		b.waitText("tr", c.high)
		b.waitText(".list-help", "off by 5 a second or by 25%")
		b.screenshot("rates-" + c.name)
	}

	// On a phone, the second line of a row sorts and links like the first.
	b.run(chromedp.EmulateViewport(narrowWindow, windowHeight))
	b.click(".second-line .sort", "Writes")
	b.waitFor("location.search === '?sort=writes'")
	b.click(".second-line span", "≈1.23k/s")
	b.waitFor("location.pathname === '/ranges/2'")
}

func TestRangesWithManyReplicasFitAPhone(t *testing.T) {
	b := openConsole(t, "/")
	b.prepare(`{'/api/ranges': (p) => ({...p, ranges: [3, 5, 7].map((n) => ({...p.ranges.at(-1),
		id: 10 ** (n - 3), leader: 1, no_quorum: n === 7, replicas: Array.from({length: n}, (_, i) =>
			({node: i + 1, role: i === 6 ? 'learner' : 'voter'}))}))})}`)
	b.run(chromedp.EmulateViewport(narrowWindow, windowHeight))
	b.visit("/ranges")
	b.waitText(".replicas", "n7 learner")
	var clipped []string
	if b.eval(clippedTables, &clipped); len(clipped) > 0 {
		t.Errorf("tables are cut off: %q", clipped)
	}
	b.screenshot("ranges-many-replicas")
}

// brokenFigures is JavaScript for the figures of a page's properties that span two lines, or leave
// their cell. A figure is a number with its unit, or "X of Y".
const brokenFigures = `[...document.querySelectorAll('.properties dd')].flatMap((dd) => {
	const broken = [];
	for (const texts = document.createTreeWalker(dd, NodeFilter.SHOW_TEXT); texts.nextNode();) {
		for (const m of texts.currentNode.data.matchAll(/\d[\d.,]*(( \p{L}+)? of \d[\d.,]*)?( \p{L}+)?/gu)) {
			const range = new Range();
			range.setStart(texts.currentNode, m.index);
			range.setEnd(texts.currentNode, m.index + m[0].length);
			const lines = range.getClientRects();
			if (lines.length > 1 || lines[0].right > dd.getBoundingClientRect().right + 1) broken.push(m[0]);
		}
	}
	return broken;
})`

func TestNoLineBreaksInsideAFigureOfANode(t *testing.T) {
	b := openConsole(t, "/")
	b.prepare(`((n) => ({'/api/nodes/1': (r) => ({...r, cpu_cores: 0.03, cores: 128,
		stolen_share: 0.04, fsync: {mean_seconds: 0.00247, p99_seconds: 0.0141},
		resources: {...r.resources, memory_bytes: 1000 * 2 ** 20, memory_limit_bytes: 1023 * 2 ** 20,
			disk_bytes: 1023 * 2 ** 30, disk_free_bytes: 2 ** 30, compactions: n, flushes: n,
			snapshots_sent: n, snapshots_installed: n, resolved_transactions: n}})}))(123456)`)
	b.visit("/nodes/1")
	b.waitText("dd", "1000.0 MiB of 1023.0 MiB")
	for _, width := range []int64{narrowWindow, wideWindow} {
		var broken []string
		b.run(chromedp.EmulateViewport(width, windowHeight), evaluate(brokenFigures, &broken))
		if len(broken) > 0 {
			t.Errorf("in a window of %d, these figures are broken: %q", width, broken)
		}
	}
	b.screenshot("node-long-figures")
}

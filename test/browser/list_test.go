package browser

import (
	"fmt"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
)

// longLists gives every list many rows. Row i has the name item-i, and figures that grow with i.
// It removes the findings, which on a busy machine would appear and move the page under the pointer.
const longLists = `(() => {
	const hex = (text) => [...text].map((c) => c.charCodeAt(0).toString(16).padStart(2, '0')).join('');
	const many = (n, row) => Array.from({length: n}, (_, i) => {
		const name = i === 7 ? '<img src=x>' : 'item-' + i;
		return row(i, name, {key_hex: hex(name + '/'), label: JSON.stringify(name + '/')});
	});
	const time = new Date().toISOString();
	const rates = (i) => ({requests_per_second: i, reads_per_second: i, writes_per_second: 0,
		bytes_in_per_second: 90 * i, bytes_out_per_second: 700 * i, watches: 0, in_flight: 0});
	const stages = {queue_seconds: 0.1, lock_wait_seconds: 0, raft_seconds: 0.2, fsync_seconds: 0.3,
		apply_seconds: 0, forward_seconds: 0};
	const state = {950: 'nearly full', 999: 'full', 3: 'measuring'};
	return {
		'/api/activity/usage': () => ({usage: many(1000, (i, name, key) => ({...key, ...rates(i),
			size_bytes: 2100 * (i + 1), live_bytes: 900 * i, cpu_cores: 0, state: state[i], short_history: i === 5,
			quota_bytes: i === 1 ? undefined : i > 800 && !state[i] ? 2 ** 23 : 2 ** 21,
			history_held_by: i > 500 ? 'a backup holds the last 5m of old versions' : undefined}))}),
		'/api/activity/hot': () => ({keys: many(100, (i, name, key) => ({...key, ...rates(i), nodes: [1]}))}),
		'/api/activity/slow': (r) => ({...r, matched: 1500, stages, requests: many(1000, (i, name, key) =>
			({id: i, node: 1, time, seconds: 1 + i, operation: 'put', result: 'ok', key, stages}))}),
		'/api/activity/clients': () => ({matched: 1000,
			users: many(300, (i, name) => ({user: name, label: name, connections: 1, ...rates(i)})),
			clients: many(1000, (i, name) => ({id: name, user: name, address: '192.0.2.1:1', nodes: [1],
				protocol: 'native', connected: time, errors: 0, share: i / 1000, ...rates(i)}))}),
		'/api/activity/locks': () => ({notes: [], total_locks: 200, total_sessions: 200,
			locks: many(200, (i, name, key) => ({...key, kind: 'lock', holder: {session: 'a1'},
				held_seconds: 1 + i, waiting: 0, waiters: []})),
			sessions: many(200, (i, name) => ({id: 's' + i, name, began: time, ttl_seconds: 10, holds: i}))}),
		'/api/events': (r) => ({...r, events: many(1000, (i, name) =>
			({node: 1, kind: 'split', text: name, time: new Date(2e12 - i * 1000).toISOString()}))}),
		'/api/status': (s) => ({...s, findings: [], down: {90: 'silent'}, nodes: many(100, (i, name) =>
			({...s.nodes[0], id: i + 4, address: name, replicas: 1000 + i}))}),
	};
})()`

const firstRow = " :is(tbody tr:not(.second-line), .lock)"

func TestEveryLongListIsPagedSortedAndSearched(t *testing.T) {
	b := openConsole(t, "/")
	b.prepare(longLists)
	for _, c := range []struct{ name, path, list, column, top string }{
		{"usage", "/activity/usage", "", "Size", "item-999/"},
		{"hot", "/activity/hot", "", "Requests", "item-99/"},
		{"slow", "/activity/slow", "", "Took", "item-999/"},
		{"clients", "/activity/clients", "", "Requests", "item-999"},
		{"users", "/activity/clients", "users", "Requests", "item-299"},
		{"locks", "/activity/locks", "", "Time held", "item-199/"},
		{"sessions", "/activity/locks", "sessions", "Holds", "item-199"},
		{"events", "/events", "", "Time", "item-999"},
		{"nodes", "/nodes", "", "Replicas", "item-99"},
	} {
		card := fmt.Sprintf(`[data-key="list-%s"]`, c.list)
		b.visit(c.path)
		b.waitText(card+" .pager", "1–")
		b.waitFor("document.documentElement.scrollHeight < 3500 && !document.querySelector('main img')")
		b.screenshot("long-" + c.name)
		b.click(card+" .pager button", "Next")
		b.waitFor(inView(fmt.Sprintf("document.querySelector(%q)", card+firstRow)))
		b.waitFor("document.activeElement.textContent === 'Next' && location.search.includes('offset=')")
		b.eval(find(card+" .sort", c.column)+".focus()", nil)
		b.press(kb.Enter)
		b.waitFor(fmt.Sprintf("document.querySelector(%q).textContent.includes(%q)", card+firstRow, c.top))
		b.click(card+" input", "")
		b.press("<IMG")
		b.waitFor(fmt.Sprintf("document.querySelectorAll(%q).length === 1", card+firstRow))
		b.waitText(card+firstRow, "<img src=x>")
	}
	b.visit("/")
	b.waitText("tbody tr:first-child:has(.dot.bad)", "n90")
}

func TestAListKeepsItsStateThroughUpdatesAndReloads(t *testing.T) {
	b := openConsole(t, "/")
	b.prepare(longLists)
	b.visit("/activity/usage")
	expectFirst := func(name string) {
		t.Helper()
		b.waitFor(fmt.Sprintf("document.querySelector('tbody .key')?.textContent === %q", name))
	}
	expectFirst("item-999/") // it is full
	b.waitFor("document.querySelectorAll('.card .notice').length === 1")
	b.waitText("tr", "≥ 8.2 KiB")
	b.waitText("tr", "item-5/short history")

	b.click(".sort", "Quota used")
	b.click("th[aria-sort=descending] .sort", "Quota used")
	b.waitText("th[aria-sort=ascending]", "Quota used")
	expectFirst("item-0/")
	b.press("/item-1")
	b.waitText(".pager", "1–50 of 111")
	expectFirst("item-10/") // item-1/ has no quota, so it is last in both directions
	b.awaitUpdate("/api/activity/usage")
	b.waitFor("document.activeElement.value === 'item-1'")
	b.press(kb.Escape + "j\t\t" + kb.Enter) // the rows are one tab stop, before Previous and Next
	expectFirst("item-140/")
	b.run(chromedp.Reload())
	expectFirst("item-140/")
	b.waitFor("document.querySelector('input').value === 'item-1'")

	b.click(".sort", "Quota used") // back to the first page, in key order
	expectFirst("item-1/")
	b.press("/x")
	b.waitText(".empty", "No matches")
	b.visit("/activity/usage?offset=1e9&sort=constructor")
	b.waitText(".pager", "951–1,000 of 1,000")
}

func TestRangesAreSortedInBothDirections(t *testing.T) {
	b := openConsole(t, "/ranges")
	const first = "document.querySelector('tr:has(.replicas) .row-link')?.textContent"
	b.click(".sort", "Range")
	b.waitText("th[aria-sort=ascending]", "Range")
	b.waitFor(first + " === 'r1'")
	b.click(".sort", "Range")
	b.waitText("th[aria-sort=descending]", "Range")
	b.waitFor(first + " !== 'r1'")
}

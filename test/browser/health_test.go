package browser

import (
	"fmt"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
)

// withFindings takes the status's health and findings, stuck locks and usage from window.prepared.
const withFindings = `{
	'/api/status': (s) => ({...s, health: 'healthy', findings: [], ...window.prepared}),
	'/api/activity/locks': (r) => ({...r, findings: window.prepared?.locks ?? []}),
	'/api/activity/usage': () => ({usage: window.prepared?.usage ?? []}),
}`

const (
	failingRequests = `{kind: 'errors', severity: 'warning', text: '73% of requests fail, mostly put',
		advice: '"flotilla clients" shows whose requests fail'}`
	slowLink = `{kind: 'slow_link', severity: 'warning', nodes: [2],
		text: 'the round trip from n2 to n3 takes 80 ms'}`
	hotKey       = `{kind: 'hot_key', severity: 'note', nodes: [1], text: 'the key "<b>a</b>" is hot'}`
	stuckLock    = `{kind: 'stuck_lock', severity: 'warning', text: 'the lock "a" has been held for 3m'}`
	fullKeyspace = `{keyspace: 'k8s', state: 'full', size_bytes: 9, quota_bytes: 8}`
	fullQuota    = `...[1, 2, 3, 4, 5].map((i) => ({kind: 'quota', severity: 'warning', advice: 'raise the quota',
		text: 'the prefix "team-' + i + '/" refuses new data: it holds 2.1 MiB, and its quota is 2.0 MiB'}))`
)

func TestOnlyAClusterWithoutWarningsIsShownAsHealthy(t *testing.T) {
	b := openConsole(t, "/")
	b.prepare(withFindings)
	b.visit("/")
	for _, c := range []struct{ prepared, tone, title, sidebar string }{
		{"findings: [" + hotKey + "]", "ok", "Healthy", "Healthy"},
		{"locks: [" + stuckLock + "]", "warn", "Needs attention", "1 warning"},
		{"usage: [" + fullKeyspace + "," + fullKeyspace + "]", "warn", "Needs attention", "2 warnings"},
		{"health: 'degraded', findings: [" + slowLink + "]", "warn", "Degraded", "Degraded1 warning"},
		{
			"findings: [" + slowLink + "," + failingRequests + "," + hotKey + "]",
			"warn", "Needs attention", "2 warnings",
		},
	} {
		b.eval("window.prepared = {"+c.prepared+"}", nil)
		b.press("go")
		b.waitFor(fmt.Sprintf("document.querySelector('.health:has(.dot.%s)')?.textContent === %q",
			c.tone, c.sidebar))
		b.waitText(".verdict."+c.tone+" h2", c.title)
	}
	b.waitText("tr:has(.dot.warn)", "n2")
	b.waitText("tr:has(.dot.ok)", "n1")
	b.waitFor("document.querySelector('.chart') && !document.querySelector('.notice b')")
	b.screenshot("overview-warnings")
	b.press("gk")
	b.waitText("h1", "Keys")
	b.waitText(".health", "2 warnings")
}

func TestOldDataIsNotShownInGreen(t *testing.T) {
	b := openConsole(t, "/")
	b.prepare(withFindings)
	const green = `[...document.querySelectorAll('.dot, .verdict')].some((e) => ((style) =>
		style.getPropertyValue('--tone') === style.getPropertyValue('--ok'))(getComputedStyle(e)))`
	for _, path := range []string{"/overview", "/nodes"} {
		b.visit(path)
		b.waitText("td", "live")
		b.waitFor(green)
		b.eval("edits['/api/status'] = () => { throw new Error('stopped'); }", nil)
		b.waitText(".health", "Disconnected")
		b.waitFor("!" + green)
	}
}

func TestFindingsLeaveRoomOnEveryActivityTab(t *testing.T) {
	b := openConsole(t, "/")
	b.prepare(fmt.Sprintf("(window.prepared = {findings: [%s, %s, %s, %s], locks: [%s]}, %s)",
		slowLink, failingRequests, fullQuota, hotKey, stuckLock, withFindings))
	for _, tab := range []struct{ name, first string }{
		{"hot", "round trip"},
		{"slow", "round trip"},
		{"clients", "73%"},
		{"locks", "has been held"},
		{"usage", "team-1/"},
	} {
		b.run(chromedp.EmulateViewport(narrowWindow, windowHeight))
		b.visit("/activity/" + tab.name)
		b.waitText(".health", "8 warnings")
		b.waitText(".digest summary", tab.first)
		b.waitFor("document.querySelector('.card')?.getBoundingClientRect().top < 320")
		b.waitFor("((e) => e.scrollWidth <= e.clientWidth)(document.querySelector('.tabs'))")
	}
	b.screenshot("activity-findings")
	b.eval("document.querySelector('.digest summary').focus()", nil)
	b.press(kb.Enter)
	b.awaitUpdate("/api/status")
	b.waitFor("document.body.innerText.includes('Raise the quota')")
	b.screenshot("activity-findings-open")
}

// awaitUpdate waits until a page has drawn a new reply of a route. It needs prepare.
func (b *tab) awaitUpdate(path string) {
	b.t.Helper()
	var before int
	b.eval(fmt.Sprintf("replies[%q] ?? 0", path), &before)
	b.waitFor(fmt.Sprintf("replies[%q] > %d", path, before))
}

func TestAxesNeverRepeatALabel(t *testing.T) {
	b := openConsole(t, "/")
	var wrong []string
	b.eval(`Promise.all([import('/assets/chart.js'), import('/assets/format.js')]).then(([{chart}, fmt]) => {
		const wrong = [];
		for (const unit of ['percent', 'compact', 'bytes', 'duration']) {
			for (let highest = 1e-7; highest < 1e13; highest *= 1.3) {
				const el = chart({times: [0, 1000], series: [{values: [0, highest]}], format: fmt[unit]});
				const labels = [...el.querySelectorAll('.value-axis span')].map((e) => e.textContent);
				if (new Set(labels).size < 3 || /[<>]/.test(labels)) wrong.push(unit + ': ' + labels);
			}
		}
		for (let millis = 2000; millis <= 3600000; millis *= 1.2) {
			const el = chart({times: [1e12, 1e12 + millis], series: []});
			const labels = [...el.querySelectorAll('.time-axis span')].map((e) => e.textContent);
			if (new Set(labels).size < labels.length) wrong.push('time: ' + labels);
		}
		return [...new Set(wrong)];
	})`, &wrong)
	for _, labels := range wrong {
		t.Error(labels)
	}
}

func TestAnEmptyLogIsCalledEmpty(t *testing.T) {
	b := openConsole(t, "/")
	b.prepare(`{'/api/ranges/1': (r) => ({...r, raft: r.raft.map((p) =>
		({...p, first_index: 302, last_index: [0, 301, 302, 1400][p.node]}))})}`)
	b.visit("/ranges/1")
	b.waitFor(`[...document.querySelectorAll('.stack td:nth-child(7)')].map((e) => e.textContent).join(' ')
		=== 'empty 302 302–1,400'`)
	b.screenshot("range-empty-log")
}

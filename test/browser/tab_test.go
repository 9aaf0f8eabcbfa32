package browser

import (
	"context"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/chromedp/cdproto/input"
	cdplog "github.com/chromedp/cdproto/log"
	"github.com/chromedp/cdproto/network"
	"github.com/chromedp/cdproto/page"
	"github.com/chromedp/cdproto/runtime"
	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"github.com/flotilla-kv/flotilla/test/wait"
)

const wideWindow, narrowWindow, windowHeight = 1360, 390, 900

// tab is a browser tab. Its methods fail the test on an error. Only the newest tab is visible, and
// hidden tabs do not poll, so tests do not run in parallel.
type tab struct {
	t      *testing.T
	ctx    context.Context
	origin string

	mu       sync.Mutex
	problems []string
}

// openConsole shows a view of a new console for the shared cluster.
func openConsole(t *testing.T, path string) *tab {
	b := openTab(t, startConsole(t, sharedCluster(t)))
	if path != "/" {
		b.visit(path)
	}
	return b
}

// openTab opens a URL in a new tab, which closes when the test ends.
func openTab(t *testing.T, address string) *tab {
	t.Helper()
	u, err := url.Parse(address)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := chromedp.NewContext(shared.browser)
	b := &tab{t: t, ctx: ctx, origin: "http://" + u.Host}
	t.Cleanup(func() {
		cancel()
		b.mu.Lock()
		defer b.mu.Unlock()
		for _, problem := range b.problems {
			t.Error(problem)
		}
	})
	if err := chromedp.Listen(ctx, b.onEvent); err != nil { // the tab lives as long as this first context
		t.Fatal(err)
	}
	b.run(bringToFront(), chromedp.EmulateViewport(wideWindow, windowHeight),
		chromedp.Navigate(address))
	return b
}

func (b *tab) onEvent(event any) {
	b.mu.Lock()
	defer b.mu.Unlock()
	report := func(format string, args ...any) {
		b.problems = append(b.problems, fmt.Sprintf(format, args...))
	}
	switch e := event.(type) {
	case *runtime.EventExceptionThrown:
		report("uncaught exception: %v", e.ExceptionDetails)
	case *runtime.EventConsoleAPICalled:
		if e.Type == runtime.ConsoleAPICalledTypeError {
			report("console.error: %s %s", e.Args[0].Value, e.Args[0].Description)
		}
	case *cdplog.EventEntryAdded: // includes violations of the content security policy
		// Pages display the errors of API requests, and tests check them there.
		api := e.Entry.Source == cdplog.EntrySourceNetwork && strings.HasPrefix(e.Entry.URL, b.origin+"/api/")
		if e.Entry.Level == cdplog.EntryLevelError && !api {
			report("browser error: %s %s", e.Entry.Text, e.Entry.URL)
		}
	case *network.EventRequestWillBeSent:
		if u := strings.TrimPrefix(e.Request.URL, "blob:"); !strings.HasPrefix(u, b.origin+"/") &&
			!strings.HasPrefix(u, "data:") {
			report("request to another origin: %s", u)
		}
	case *page.EventJavascriptDialogOpening:
		report("a script opened a dialog: %s", e.Message)
	}
}

func (b *tab) try(actions ...action) error {
	ctx, cancel := context.WithTimeout(b.ctx, wait.Timeout)
	defer cancel()
	return chromedp.Do(ctx, actions...)
}

func (b *tab) run(actions ...action) {
	b.t.Helper()
	if err := b.try(actions...); err != nil {
		b.t.Fatal(err)
	}
}

// visit loads a path, as if it were typed into the address bar.
func (b *tab) visit(path string) {
	b.t.Helper()
	b.run(chromedp.Navigate(b.origin + path))
}

// eval evaluates JavaScript. result may be nil.
func (b *tab) eval(script string, result any) {
	b.t.Helper()
	b.run(evaluate(script, result))
}

// waitFor waits until a JavaScript expression is true. A failure shows the page's text.
func (b *tab) waitFor(condition string) {
	b.t.Helper()
	wait.NoError(b.t, condition, func() error {
		var text *string
		err := b.try(evaluate(fmt.Sprintf("(%s) ? null : document.body.innerText", condition), &text))
		if err == nil && text != nil {
			err = fmt.Errorf("the page shows:\n%s", *text)
		}
		return err
	})
}

// find returns JavaScript for the first element that matches a selector and contains text.
func find(selector, text string) string {
	return fmt.Sprintf("[...document.querySelectorAll(%q)].find((e) => e.textContent.includes(%q))",
		selector, text)
}

// waitText waits for an element that matches a selector and contains text.
func (b *tab) waitText(selector, text string) {
	b.t.Helper()
	b.waitFor(find(selector, text))
}

// pointAt waits for such an element, scrolls it into view, and returns its center.
func (b *tab) pointAt(selector, text string) (x, y float64) {
	b.t.Helper()
	b.waitFor(`((e) => { // in one step, because a reply can remove the element
		e?.scrollIntoView({block: 'nearest'});
		const r = e?.getBoundingClientRect();
		return (window.center = r && [r.x + r.width / 2, r.y + r.height / 2]);
	})(` + find(selector, text) + `)`)
	var center [2]float64
	b.eval("window.center", &center)
	return center[0], center[1]
}

// click waits for such an element, and clicks it with the mouse. A reply can move the element
// between aiming and clicking, so a click that hits anything else is cancelled and aimed again. So is
// one that the browser drops, because its element was removed while the button was down.
func (b *tab) click(selector, text string) {
	b.t.Helper()
	wait.NoError(b.t, "a click on "+find(selector, text), func() error {
		x, y := b.pointAt(selector, text)
		b.eval(fmt.Sprintf(`window.missed = 'nothing'; addEventListener('click', (e) => {
			window.missed = '';
			if (e.composedPath().some((n) => n.matches?.(%q) && n.textContent.includes(%q))) return;
			window.missed = e.target.outerHTML;
			e.preventDefault();
			e.stopImmediatePropagation();
		}, {capture: true, once: true})`, selector, text), nil)
		b.run(chromedp.MouseClickXY(x, y))
		var missed string // only a hit can unload the page, and so make this fail
		if b.try(evaluate("window.missed ?? ''", &missed)) == nil && missed != "" {
			return fmt.Errorf("it hit %s", missed)
		}
		return nil
	})
}

// press types keys, which may include the constants of package kb.
func (b *tab) press(keys string) {
	b.t.Helper()
	for _, r := range keys {
		// chromedp.KeyEvent sends the text separately, and so ignores preventDefault.
		events := kb.Encode(r)
		down, up := events[0], events[len(events)-1]
		down.Text = events[1].Text
		b.run(command(input.DispatchKeyEvent, *down), command(input.DispatchKeyEvent, *up))
	}
}

// prepare edits the replies of API routes, from the next visit on. edits is a JavaScript object that
// maps a path to a function from the real reply to the prepared one, which may be a Response.
// It becomes window.edits.
func (b *tab) prepare(edits string) {
	b.t.Helper()
	b.run(evaluateOnLoad(`window.edits = ` + edits + `;
		window.replies = {};
		window.fetch = ((original) => async (url, options) => {
			const [path] = url.split('?');
			const response = await original(url, options);
			const reply = edits[path] && response.ok ? edits[path](await response.json()) : response;
			replies[path] = (replies[path] ?? 0) + 1;
			return reply instanceof Response ? reply : Response.json(reply);
		})(window.fetch)`))
}

// clippedTables is JavaScript for the headings of the tables that need scrolling sideways.
const clippedTables = `[...document.querySelectorAll('.table-scroll')]
	.filter((e) => e.scrollWidth > e.clientWidth).map((e) => e.querySelector('thead').innerText)`

// hiddenCells is JavaScript for the texts of table cells that are visible nowhere in their row.
const hiddenCells = `[...document.querySelectorAll('tbody tr:not(.second-line) td')].filter((td) => {
	const [row, words] = [td.parentNode, (text) => text.replace(/\s/g, '')];
	const second = row.nextSibling?.matches('.second-line') && row.nextSibling.checkVisibility();
	return row.checkVisibility() && !td.checkVisibility()
		&& !words(second ? row.nextSibling.innerText : '').includes(words(td.textContent));
}).map((td) => td.textContent)`

// screenshot checks that the page fits both widths and hides no column, and that its tables fit the
// wide one. With -screenshots, it also saves NAME-THEME-WIDTH.png.
func (b *tab) screenshot(name string) {
	b.t.Helper()
	for _, width := range []int64{narrowWindow, wideWindow} {
		var overflow int
		b.run(chromedp.EmulateViewport(width, windowHeight),
			evaluate("document.documentElement.scrollWidth - innerWidth", &overflow))
		if overflow > 0 {
			b.t.Errorf("%s is %d pixels too wide for a window of %d", name, overflow, width)
		}
		var hidden, clipped []string
		if b.eval(hiddenCells, &hidden); len(hidden) > 0 {
			b.t.Errorf("%s hides these cells in a window of %d: %q", name, width, hidden)
		}
		if b.eval(clippedTables, &clipped); width == wideWindow && len(clipped) > 0 {
			b.t.Errorf("%s has tables that are cut off in a window of %d: %q", name, width, clipped)
		}
		if *screenshots == "" {
			continue
		}
		for _, theme := range []string{"dark", "light"} {
			b.run(preferTheme(theme))
			b.waitFor(fmt.Sprintf("document.documentElement.dataset.theme === %q", theme))
			var png []byte
			b.run(store(&png, chromedp.FullScreenshot(100)))
			file := filepath.Join(*screenshots, fmt.Sprintf("%s-%s-%d.png", name, theme, width))
			_ = os.MkdirAll(*screenshots, 0o755) // WriteFile reports a failure
			if err := os.WriteFile(file, png, 0o644); err != nil {
				b.t.Fatal(err)
			}
		}
	}
}

package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"strings"
	"sync"
	"time"

	"golang.org/x/term"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
)

const (
	progressInterval = 10 * time.Second // between lines that are not redrawn in place
	redrawInterval   = 100 * time.Millisecond
	defaultWidth     = 80 // of a terminal whose size is unknown
)

// Progress reports how far a command is. On a terminal it redraws its lines in place, so call Clear
// or Keep before any other output. Elsewhere it prints them. It is safe for concurrent use.
type Progress struct {
	Width int // of the terminal; 0 if the output cannot be redrawn

	mu    sync.Mutex
	out   io.Writer
	shown time.Time
	drawn int // lines on the terminal; the cursor is at the end of the last
}

// NewProgress returns a reporter whose first update is due after one interval.
func NewProgress(out io.Writer) *Progress {
	p := &Progress{out: out, shown: time.Now()}
	if f, ok := out.(*os.File); ok && IsTerminal(f) && os.Getenv("TERM") != "dumb" {
		width, _, _ := term.GetSize(int(f.Fd())) // 0 on error
		p.Width = cmp.Or(width, defaultWidth)
	}
	return p
}

// Due reports whether an interval has passed since the last Show.
func (p *Progress) Due() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	since := time.Since(p.shown)
	return since >= progressInterval || p.Width > 0 && since >= redrawInterval
}

// Update shows a line if one is due.
func (p *Progress) Update(format string, args ...any) {
	if p.Due() {
		p.Show(fmt.Sprintf(format, args...))
	}
}

// Poll shows the result of line whenever one is due, until stop is called, which also clears it.
func (p *Progress) Poll(line func() string) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var polling sync.WaitGroup
	polling.Go(func() { _ = ctxtime.Every(ctx, redrawInterval, func() { p.Update("%s", line()) }) })
	return func() {
		cancel()
		polling.Wait()
		p.Clear()
	}
}

// Show shows lines at once.
func (p *Progress) Show(lines ...string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.shown = time.Now()
	var text strings.Builder
	if p.drawn > 1 {
		fmt.Fprintf(&text, "\x1b[%dA", p.drawn-1) // move the cursor to the first line
	}
	for _, line := range lines {
		if p.Width > 0 { // a wrapped line cannot be redrawn
			line = fmt.Sprintf("\r\x1b[K%.*s", p.Width-1, line)
		}
		text.WriteString(line + "\n")
	}
	if p.Width > 0 {
		p.drawn = len(lines)
		fmt.Fprint(p.out, strings.TrimSuffix(text.String(), "\n"))
	} else {
		fmt.Fprint(p.out, text.String())
	}
}

// Clear erases the last line from the terminal.
func (p *Progress) Clear() { p.end("\r\x1b[K") }

// Keep leaves the lines on the terminal, and moves below them.
func (p *Progress) Keep() { p.end("\n") }

func (p *Progress) end(text string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.drawn > 0 {
		p.drawn = 0
		fmt.Fprint(p.out, text)
	}
}

// Bar draws a fraction from 0 to 1, with width characters between the brackets.
func Bar(fraction float64, width int) string {
	return fmt.Sprintf("[%-*s]", width, strings.Repeat("=", int(fraction*float64(width))))
}

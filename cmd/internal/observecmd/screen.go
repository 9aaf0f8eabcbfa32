package observecmd

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os"
	"strings"

	"golang.org/x/term"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

// Terminal control sequences.
const (
	// enterScreen switches to the alternate screen. It also turns off the terminal's own wrapping,
	// so that double-width characters cannot make the page scroll.
	enterScreen = "\x1b[?1049h\x1b[?7l"
	leaveScreen = "\x1b[?7h\x1b[?1049l"
	cursorHome  = "\x1b[H"
	clearLine   = "\x1b[K"
	clearBelow  = "\x1b[J"
)

// quitKeys are q, Ctrl-C, Ctrl-D and Ctrl-\. In raw mode the terminal sends no signals.
const quitKeys = "qQ\x03\x04\x1c"

// enterFullScreen takes over the terminal until leave is called. The context that it returns ends
// when the user presses one of the quitKeys.
func enterFullScreen(ctx context.Context, a *cli.App) (_ context.Context, leave func()) {
	ctx, quit := context.WithCancel(ctx)
	restore := func() {}
	// This never runs in flotilla shell, so a read that is still blocked after leave takes no input
	// from a later command: the process is about to exit.
	if in, ok := a.Stdin.(*os.File); ok {
		if state, err := term.MakeRaw(int(in.Fd())); err == nil {
			restore = func() { _ = term.Restore(int(in.Fd()), state) }
			//lint:allow bare-go a read from standard input cannot be interrupted
			go func() {
				defer quit()
				awaitQuitKey(bufio.NewReader(in))
			}()
		}
	}
	fmt.Fprint(a.Stdout, enterScreen)
	return ctx, func() {
		quit()
		fmt.Fprint(a.Stdout, leaveScreen)
		restore()
	}
}

func awaitQuitKey(in io.ByteReader) {
	for {
		if key, err := in.ReadByte(); err != nil || strings.IndexByte(quitKeys, key) >= 0 {
			return
		}
	}
}

func screenSize(out io.Writer) (width, height int) {
	if f, ok := out.(*os.File); ok {
		if width, height, err := term.GetSize(int(f.Fd())); err == nil && width > 1 && height > 1 {
			return width, height
		}
	}
	return 80, 24
}

// frame returns the output that replaces the screen with a page. It wraps long lines itself, at a
// space if possible, so that the page never scrolls.
func frame(page string, width, height int) string {
	// The last column stays empty, because clearLine would erase it.
	width--
	const indent = len(findingIndent)
	var lines []string
	for line := range strings.SplitSeq(strings.TrimSuffix(page, "\n"), "\n") {
		rest := []rune(line)
		for len(rest) > width && width > 2*indent {
			cut := width
			for i := width; i > width/2; i-- {
				if rest[i] == ' ' {
					cut = i
					break
				}
			}
			lines = append(lines, string(rest[:cut]))
			rest = []rune(findingIndent + strings.TrimLeft(string(rest[cut:]), " "))
		}
		lines = append(lines, string(rest))
	}
	return cursorHome + strings.Join(lines[:min(len(lines), height)], clearLine+"\r\n") + clearBelow
}

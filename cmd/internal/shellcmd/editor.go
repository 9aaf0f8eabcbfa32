package shellcmd

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"runtime"

	"github.com/peterh/liner"
	"golang.org/x/sync/errgroup"
)

// maxCompletions is the most that the editor lists without asking. Its question would consume an
// Enter, which pasteFilter takes for the end of the prompt.
const maxCompletions = 100

// lineEditor is a line editor that preserves pasted text.
type lineEditor struct {
	*liner.State
	filter pasteFilter
	keys   *os.File // the editor's input; nil if it reads the terminal itself
}

func newLineEditor() (*lineEditor, error) {
	ensureWindowSize()
	terminal := os.Stdin
	e := &lineEditor{filter: pasteFilter{in: bufio.NewReader(terminal)}}
	if runtime.GOOS != "windows" && liner.TerminalSupported() {
		r, w, err := os.Pipe()
		if err != nil {
			return nil, fmt.Errorf("start the line editor: %w", err)
		}
		// liner keeps the reader that it finds in os.Stdin, but sets the mode of descriptor 0.
		os.Stdin, e.keys = r, w
		defer func() { os.Stdin = terminal }()
		fmt.Print(enablePaste)
	}
	e.State = liner.NewLiner()
	e.SetCtrlCAborts(true)
	e.SetMultiLineMode(true)
	e.SetTabCompletionStyle(liner.TabPrints)
	return e, nil
}

// close restores the terminal. It leaves the pipe open: an abandoned prompt would wake up and set
// the terminal's mode again.
func (e *lineEditor) close() {
	if e.keys != nil {
		fmt.Print(disablePaste)
	}
	_ = e.Close() // the terminal may be gone
}

// readLine returns the next line, with placeholders for its control characters.
func (e *lineEditor) readLine(ctx context.Context, prompt string) (string, error) {
	var line string
	var err error
	done := make(chan struct{})
	//lint:allow bare-go a terminal read cannot be interrupted, so this may outlive the shell
	go func() {
		defer close(done)
		line, err = e.edit(prompt)
	}()
	select {
	case <-done:
		return line, err
	case <-ctx.Done():
		return "", context.Cause(ctx)
	}
}

func (e *lineEditor) edit(prompt string) (string, error) {
	if e.keys == nil {
		return e.Prompt(prompt)
	}
	var copying errgroup.Group
	copying.Go(func() error {
		err := e.filter.copyLine(e.keys)
		if err != nil && !errors.Is(err, errLineTooLong) {
			_ = e.keys.Close() // ends the prompt
		}
		return err
	})
	line, err := e.Prompt(prompt)
	if err != nil && !errors.Is(err, liner.ErrPromptAborted) {
		return "", err // the shell exits, while the filter may still wait for a key
	}
	return line, cmp.Or(err, copying.Wait())
}

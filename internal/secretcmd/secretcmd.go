// Package secretcmd runs a command that prints a secret, such as the client of a key service.
package secretcmd

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os/exec"
	"strings"
	"time"
)

const (
	timeout        = time.Minute
	maxOutputBytes = 1 << 20
	// outputDelay limits the wait for processes that outlast the command, and may hold its output.
	outputDelay = time.Second
)

// Leftovers says what becomes of the processes that a successful command leaves running.
type Leftovers string

const (
	// KeepDaemons kills those that have not started their own session.
	KeepDaemons Leftovers = "keep-daemons"
	// KeepAll suits a login, which may have started the user's browser.
	KeepAll Leftovers = "keep-all"
)

// Run runs a command line without a shell, and returns its standard output. The error begins with
// the name of the program, and never quotes the arguments or the standard output. The command can
// prompt on the terminal. Unless it succeeds, its processes end with the call or with this process
// (see supervisor.go).
func Run(ctx context.Context, line string, leftovers Leftovers) ([]byte, error) {
	args := SplitWords(line)
	if len(args) == 0 {
		return nil, errors.New("is empty")
	}
	ctx, cancel := context.WithTimeoutCause(ctx, timeout, fmt.Errorf("it did not finish within %v", timeout))
	defer cancel()
	var stdout, stderr limitedBuffer
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	cmd.WaitDelay = outputDelay
	err := runSupervised(ctx, cmd, leftovers)
	_, exited := errors.AsType[*exec.ExitError](err)
	switch {
	case ctx.Err() != nil:
		return nil, fmt.Errorf("%s was stopped: %w", args[0], context.Cause(ctx))
	case stdout.full || stderr.full:
		return nil, fmt.Errorf("%s printed more than %d bytes", args[0], maxOutputBytes)
	case exited:
		return nil, fmt.Errorf("%s failed with %v: %q", args[0], err, excerpt(stderr.data))
	case err != nil && !errors.Is(err, exec.ErrWaitDelay):
		return nil, fmt.Errorf("%s cannot be run: %v", args[0], err)
	}
	return stdout.data, nil
}

// runDirectly runs cmd, and kills it, but not its children, if ctx ends.
func runDirectly(ctx context.Context, cmd *exec.Cmd) error {
	if err := cmd.Start(); err != nil {
		return err
	}
	defer context.AfterFunc(ctx, func() { _ = cmd.Process.Kill() })()
	return cmd.Wait()
}

// excerpt returns the first words of a message. It cuts none, so that the caller can still
// recognize a secret among them.
func excerpt(message []byte) []byte {
	const maxBytes = 200
	if message = bytes.TrimSpace(message); len(message) <= maxBytes {
		return message
	}
	return message[:max(bytes.LastIndexAny(message[:maxBytes+1], " \t\n\",:"), 0)]
}

// limitedBuffer fails once it is full, which closes the command's pipe.
type limitedBuffer struct {
	data []byte
	full bool
}

// Write implements io.Writer.
func (b *limitedBuffer) Write(p []byte) (int, error) {
	if b.full = len(b.data)+len(p) > maxOutputBytes; b.full {
		return 0, bytes.ErrTooLarge
	}
	b.data = append(b.data, p...)
	return len(p), nil
}

// SplitWords splits at spaces outside quotes. A backslash escapes a space or a quote, and is
// otherwise literal, as in a Windows path.
func SplitWords(text string) (words []string) {
	var word []byte
	var quote byte
	begun := false
	for i := 0; i < len(text); i++ {
		switch c := text[i]; {
		case c == '\\' && quote != '\'' && i+1 < len(text) && strings.IndexByte(` "'`, text[i+1]) >= 0:
			i++
			word, begun = append(word, text[i]), true
		case quote != 0 && c == quote:
			quote = 0
		case quote == 0 && (c == '"' || c == '\''):
			quote, begun = c, true
		case quote != 0 || c != ' ' && c != '\t':
			word, begun = append(word, c), true
		case begun:
			words, word, begun = append(words, string(word)), nil, false
		}
	}
	if begun {
		words = append(words, string(word))
	}
	return words
}

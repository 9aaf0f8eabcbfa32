package cli

import (
	"errors"
	"fmt"
	"os"
	"strings"

	"golang.org/x/term"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/endpoints"
	"github.com/flotilla-kv/flotilla/internal/humanize"
)

// Exit codes. Scripts rely on them, and the root command's help lists them.
const (
	ExitOK          = 0
	ExitError       = 1
	ExitUsage       = 2
	ExitNotFound    = 3
	ExitConflict    = 4
	ExitUnavailable = 5
	ExitUnknown     = 6
	ExitDenied      = 7
	ExitUnhealthy   = 10
)

// UsageError reports an invalid command line.
type UsageError struct{ text string }

// Error implements error.
func (e UsageError) Error() string { return e.text }

// Usagef returns a UsageError with a formatted message.
func Usagef(format string, args ...any) error {
	return UsageError{text: fmt.Sprintf(format, args...)}
}

// UnhealthyError reports that the cluster responds but is not healthy.
type UnhealthyError struct{ Text string }

// Error implements error.
func (e UnhealthyError) Error() string { return e.Text }

// UnknownOutcomeError reports that an operation started but its outcome is unknown.
type UnknownOutcomeError struct{ Text string }

// Error implements error.
func (e UnknownOutcomeError) Error() string { return e.Text }

// StatusError ends a command with a specific exit code.
type StatusError struct {
	Code int
	Err  error // nil if there is nothing to print
}

// Error implements error.
func (e StatusError) Error() string {
	if e.Err == nil {
		return fmt.Sprintf("exit code %d", e.Code)
	}
	return e.Err.Error()
}

// ExitCode maps an error to an exit code.
func ExitCode(err error) int {
	if status, ok := errors.AsType[StatusError](err); ok {
		return status.Code
	}
	var usage UsageError
	var setting endpoints.UsageError
	var unhealthy UnhealthyError
	var unknown UnknownOutcomeError
	switch {
	case errors.As(err, &usage), errors.As(err, &setting), errors.Is(err, client.ErrInvalid):
		return ExitUsage
	case errors.As(err, &unhealthy):
		return ExitUnhealthy
	case errors.Is(err, client.ErrNotFound), errors.Is(err, endpoints.ErrNoContext):
		return ExitNotFound
	case errors.Is(err, client.ErrConflict):
		return ExitConflict
	case errors.As(err, &unknown), errors.Is(err, client.ErrUnknownOutcome):
		return ExitUnknown
	case errors.Is(err, client.ErrUnavailable):
		return ExitUnavailable
	case errors.Is(err, client.ErrDenied):
		return ExitDenied
	default:
		return ExitError
	}
}

// PrintError prints an error to stderr, with advice if the outcome of a write is unknown.
func (a *App) PrintError(err error) {
	if status, ok := errors.AsType[StatusError](err); ok && status.Err == nil {
		return
	}
	mark, plain := "", ""
	if a.useColor() {
		mark, plain = "\x1b[31m", "\x1b[0m"
	}
	text := humanize.Printable(strings.ReplaceAll(ErrorText(err), "\n", " "))
	fmt.Fprintf(a.Stderr, "%sflotilla:%s %s\n", mark, plain, text)
	if errors.Is(err, client.ErrUnknownOutcome) {
		fmt.Fprintln(a.Stderr,
			"  The write may have been applied: read the key before you repeat the command.")
	}
}

// useColor reports whether stderr is a terminal on which color is enabled.
func (a *App) useColor() bool {
	return os.Getenv("NO_COLOR") == "" && os.Getenv("TERM") != "dumb" && IsTerminal(a.Stderr)
}

// IsTerminal reports whether a stream is a terminal.
func IsTerminal(w any) bool {
	if in, ok := w.(noInput); ok {
		return in.interactive // so that commands ask for the same confirmations in the shell
	}
	f, ok := w.(*os.File)
	return ok && term.IsTerminal(int(f.Fd()))
}

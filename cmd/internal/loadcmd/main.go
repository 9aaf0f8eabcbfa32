// Package loadcmd implements flotilla-loadtest, which runs workloads against Flotilla or etcd.
// Package loadtest describes what is measured and how.
package loadcmd

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"runtime/debug"
	"syscall"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/complete"
	"github.com/flotilla-kv/flotilla/loadtest"
)

// Exit codes. They match the flotilla command's, except for exitWrongData, which only this command
// uses.
const (
	exitOK          = 0
	exitError       = 1
	exitUsage       = 2
	exitUnavailable = 5
	exitWrongData   = 11
)

// heapGrowth is the default GOGC. The live heap is only a few megabytes, so the usual 100 would
// trigger many collections per second.
const heapGrowth = 400

// Driver adds a value of --store. It lets another module bring a store's client library.
type Driver struct {
	Name string
	// Open connects for the given number of concurrent operations.
	Open func(ctx context.Context, endpoints []string, clients int) (loadtest.Store, error)
}

// Main runs the command and exits the process.
func Main(drivers ...Driver) {
	if os.Getenv("GOGC") == "" {
		debug.SetGCPercent(heapGrowth)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	code := run(ctx, os.Args[1:], drivers...)
	stop()
	os.Exit(code)
}

func run(ctx context.Context, args []string, drivers ...Driver) int {
	root := newRoot(drivers...)
	complete.Install(root, nil, args)
	root.SetArgs(args)
	root.PersistentPreRunE = func(c *cobra.Command, operands []string) error {
		if err := cli.CheckVariables(c); err != nil {
			return usageError{err}
		}
		if err := cli.RefuseEmpty(c, args, operands); err != nil {
			return usageError{err}
		}
		return nil
	}
	err := root.ExecuteContext(ctx)
	var usage usageError
	switch {
	case err == nil:
		return exitOK
	case errors.As(err, &usage):
		fmt.Fprintf(os.Stderr, "flotilla-loadtest: %v (see flotilla-loadtest --help)\n", cli.ErrorText(err))
		return exitUsage
	case errors.Is(err, loadtest.ErrWrongData):
		fmt.Fprintf(os.Stderr, "flotilla-loadtest: %v\n", err)
		return exitWrongData
	case errors.Is(err, client.ErrUnavailable) || errors.Is(err, errNothingSucceeded) ||
		status.Code(err) == codes.Unavailable || status.Code(err) == codes.DeadlineExceeded:
		fmt.Fprintf(os.Stderr, "flotilla-loadtest: %v\n", err)
		return exitUnavailable
	default:
		fmt.Fprintf(os.Stderr, "flotilla-loadtest: %v\n", cli.ErrorText(err))
		return exitError
	}
}

var errNothingSucceeded = errors.New("no operation succeeded; the errors are listed above")

// usageError is an error in the command line.
type usageError struct{ error }

// Unwrap returns the underlying error.
func (u usageError) Unwrap() error { return u.error }

package cli

import (
	"context"
	"errors"
	"io"
	"net"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
)

// App holds the standard streams and global flags of one invocation.
type App struct {
	Stdin          io.Reader
	Stdout, Stderr io.Writer

	// Global flags.
	endpoints string
	context   string
	Certs     string
	user      string
	Timeout   time.Duration
	output    string

	timeoutSet bool // Timeout is from the flag or the environment

	envCerts string   // FLOTILLA_CERTS, if it was copied to Certs
	words    []string // the command line
	running  bool     // the command line was parsed successfully
	session  *Session // nil outside flotilla shell

	// Dial replaces the network, unless it is nil. Only tests set it.
	Dial func(ctx context.Context, address string) (net.Conn, error)
}

// Bind adds the global flags to the root command. Before any subcommand runs, unset flags are read
// from the environment and all flags are validated.
func (a *App) Bind(root *cobra.Command) {
	flags := root.PersistentFlags()
	flags.StringVar(&a.endpoints, "endpoints", "", "comma-separated node addresses (host:port)")
	flags.StringVar(&a.context, "context", "",
		"saved endpoints and credentials to use (see flotilla context)")
	flags.StringVar(&a.Certs, "certs", "",
		"directory with your certificate, for a TLS cluster (see flotilla cert)")
	flags.StringVar(&a.user, "user", "",
		"user whose certificate to use, if the directory has several")
	timeout, output := 10*time.Second, "table"
	if a.session != nil {
		timeout, output = a.session.app.Timeout, a.session.app.output
	}
	flags.DurationVar(&a.Timeout, "timeout", timeout,
		"time limit for one request, including retries")
	flags.StringVarP(&a.output, "output", "o", output, "output format: table or json")
	SetChoices(flags, "output", "table", "json")
	root.PersistentPreRunE = func(cmd *cobra.Command, args []string) error {
		if a.session == nil {
			if err := CheckVariables(cmd); err != nil {
				return err
			}
		}
		if err := RefuseEmpty(cmd, a.words, args); err != nil {
			return err
		}
		if err := a.applyEnvironment(cmd); err != nil {
			return err
		}
		a.running = true
		return nil
	}
	root.SetFlagErrorFunc(flagError)
}

// Execute runs a command line against root, prints any error, and returns the exit code.
func (a *App) Execute(ctx context.Context, root *cobra.Command, args []string) int {
	a.words = ProtectNegativeNumbers(root, args)
	root.SetArgs(a.words)
	root.SetIn(a.Stdin)
	root.SetOut(a.Stdout)
	root.SetErr(a.Stderr)
	code := a.Report(root.ExecuteContext(ctx))
	if code != ExitOK && !a.running {
		return ExitUsage
	}
	return code
}

// Report prints a command's error, if any, and returns its exit code.
func (a *App) Report(err error) int {
	if err == nil {
		return ExitOK
	}
	a.PrintError(err)
	if a.session != nil && errors.Is(err, client.ErrClusterReplaced) {
		_ = a.session.Close() // this client cannot use the new cluster
	}
	return ExitCode(err)
}

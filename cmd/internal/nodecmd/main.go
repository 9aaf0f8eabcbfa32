// Package nodecmd implements flotilla-node, which runs one node of a Flotilla cluster. Both
// cmd/flotilla-node and cmd/node are thin wrappers around it.
//
// Exit codes:
//
//   - 0: stopped on request, or decommissioned while running.
//   - 1: error.
//   - 2: usage error. The Go runtime also exits with 2 after an invariant violation, and prints the
//     violation and a goroutine dump.
//   - 3: the node was decommissioned before it started, so restarting will not help.
//   - 7: the store detected a disk failure, or a debug command found damage.
//
// An error is printed as one line on stderr, with the cause and the remedy.
package nodecmd

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"runtime"
	"strings"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/complete"
	"github.com/flotilla-kv/flotilla/cmd/internal/debugcmd"
	"github.com/flotilla-kv/flotilla/cmd/internal/storekey"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/server"
)

const (
	exitError          = 1
	exitUsage          = 2
	exitDecommissioned = 3
	exitDamaged        = 7
)

// Main runs the command and exits the process.
func Main() { os.Exit(run(os.Args[1:])) }

func run(args []string) int {
	// Pebble creates its files with mode 0666. Those of the debug commands hold data too.
	syscall.Umask(0o077)
	// A node outlives its terminal and the reader of its output (see cli.Log).
	signal.Ignore(syscall.SIGPIPE, syscall.SIGHUP)
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	// The first signal starts a graceful stop and restores the default handler, so a second signal
	// kills the process.
	defer context.AfterFunc(ctx, stop)()
	root := command(args...)
	complete.Install(root, nil, args)
	root.SetArgs(args)
	err := root.ExecuteContext(ctx)
	if misuse, ok := errors.AsType[cli.UsageError](err); ok {
		err = usageError{misuse}
	}
	var usage usageError
	stderr := cli.NewLog(os.Stderr)
	switch {
	case err == nil:
		return 0
	case errors.As(err, &usage):
		fmt.Fprintln(stderr, "flotilla-node: "+cli.ErrorText(usage))
		return exitUsage
	}
	fmt.Fprintln(stderr, "flotilla-node: "+oneLine(err))
	switch {
	case errors.Is(err, server.ErrDecommissioned):
		return exitDecommissioned
	case errors.Is(err, debugcmd.ErrDamaged):
		return exitDamaged
	}
	return exitError
}

func oneLine(err error) string { return strings.ReplaceAll(cli.ErrorText(err), "\n", "; ") }

// usageError reports an invalid command line.
type usageError struct{ error }

// Command returns the root of the command tree, for generating documentation.
func Command() *cobra.Command { return command() }

// command returns the command tree that runs the command line words.
func command(words ...string) *cobra.Command {
	root := &cobra.Command{
		Use:   "flotilla-node",
		Short: "Run a node of a Flotilla cluster",
		Example: "  flotilla-node start --data /var/lib/flotilla --init\n" +
			"  flotilla-node start --data /var/lib/flotilla --listen 10.0.0.2:7001 --join 10.0.0.1:7001",
		SilenceErrors: true,
		SilenceUsage:  true,
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 {
				return nil
			}
			hint := ""
			if s := cmd.SuggestionsFor(args[0]); len(s) > 0 {
				hint = fmt.Sprintf(", did you mean %q?", s[0])
			}
			return usageError{fmt.Errorf("unknown command %q%s (see flotilla-node --help)",
				args[0], hint)}
		},
		RunE: func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	root.PersistentPreRunE = func(cmd *cobra.Command, args []string) error {
		if err := cli.RefuseEmpty(cmd, words, args); err != nil {
			return err
		}
		if cmd.Name() == "start" { // which rejects all unknown variables
			return nil
		}
		return cli.CheckVariables(cmd)
	}
	root.SuggestionsMinimumDistance = 2
	root.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error {
		hint := ""
		if cmd == root {
			hint = "; flags go after the command, as in flotilla-node start --data DIR"
		}
		return usageError{fmt.Errorf("%w%s (%s --help lists all flags)", err, hint,
			cmd.CommandPath())}
	})
	root.AddCommand(startCommand(), debugcmd.Command(), storekey.GenerateCommand(),
		versionCommand())
	cli.AcceptDays(root)
	root.Version = versionText()
	root.SetVersionTemplate("{{.Version}}\n")
	return root
}

func versionCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "version",
		Short: "Print the version and commit",
		Args:  noArguments,
		RunE: func(cmd *cobra.Command, _ []string) error {
			_, err := fmt.Fprintln(cmd.OutOrStdout(), versionText())
			return err
		},
	}
}

func versionText() string {
	return fmt.Sprintf("flotilla-node %s (%s) %s %s/%s",
		version.Release, shortCommit(), runtime.Version(), runtime.GOOS, runtime.GOARCH)
}

func shortCommit() string {
	commit, modified := version.Commit()
	if commit = fmt.Sprintf("%.12s", commit); modified {
		commit += " with changes"
	}
	return commit
}

func noArguments(cmd *cobra.Command, args []string) error {
	if len(args) == 0 {
		return nil
	}
	return usageError{fmt.Errorf("%s takes no arguments, but %q was given",
		cmd.CommandPath(), storekey.Redact(args[0]))}
}

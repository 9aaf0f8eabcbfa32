// Package shellcmd implements flotilla shell. Each line runs against a new copy of the ordinary
// command tree, so the shell has every command, and no flag carries over to the next line.
package shellcmd

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvcmd"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvfile"
	"github.com/flotilla-kv/flotilla/cmd/internal/txnscript"
)

const help = `Run commands over one connection, without the word flotilla. Tab completes commands, flags and
keys, and Ctrl-R searches the history. Ctrl-C cancels the running command, and Ctrl-D exits.

Quote a word that contains spaces. Single quotes are literal. Double quotes support the escapes
\n, \t, \", \\ and \x00 to \xff. A # at the start of a line, or between spaces, starts a comment.

  begin      start a transaction; get, scan, put, add and del then use it
  commit     apply its writes atomically; after a conflict, nothing is written or retried
  rollback   discard it, as leaving the shell does
  if         start a conditional block, as in flotilla txn; it runs atomically at its end

If a line fails in a transaction, nothing is written, and no line runs until commit or rollback.
If stdin is a file or pipe, the shell stops at the first command that fails, and exits with that
command's exit code. The exit code is 1 if the input ends inside a transaction.`

// Command returns the shell command. newRoot returns the tree of all commands.
func Command(a *cli.App, newRoot func(*cli.App) *cobra.Command) *cobra.Command {
	var noHistory bool
	cmd := &cobra.Command{
		Use:   "shell",
		Short: "Run commands and transactions interactively",
		Long:  help,
		Example: `  flotilla shell
  flotilla shell --context prod < commands.txt`,
		Args: cli.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			session, err := cli.NewSession(a)
			if err != nil {
				return err
			}
			defer func() { err = errors.Join(err, session.Close()) }()
			s := &shell{app: a, session: session, newRoot: newRoot}
			// The line editor works only on the process's own streams.
			s.interactive = a.Stdin == os.Stdin && cli.IsTerminal(a.Stdin) &&
				cli.IsTerminal(a.Stdout)
			defer s.abandon()
			if s.interactive {
				return s.runTerminal(cmd.Context(), !noHistory)
			}
			return s.runScript(cmd.Context())
		},
	}
	cmd.Flags().BoolVar(&noHistory, "no-history", false, "neither read nor write the history file")
	return cmd
}

type shell struct {
	app         *cli.App
	session     *cli.Session
	newRoot     func(*cli.App) *cobra.Command
	interactive bool
	splitter    txnscript.Splitter
	line        int                // the number of the script's current line; 0 on a terminal
	txn         *kvcmd.Transaction // nil outside a transaction, and in a failed one
	failed      bool               // the transaction was rolled back, but the user has not ended it
	block       *block             // nil outside an if statement
	exited      bool               // the user has typed exit
}

// maxLineBytes is enough for the largest value, with every byte escaped.
const maxLineBytes = 65 << 20

// runScript runs the lines of stdin until one fails. Continuing could commit half a transaction.
func (s *shell) runScript(ctx context.Context) error {
	in := kvfile.NewInput(ctx, s.app.Stdin)
	lines := bufio.NewScanner(transform.NewReader(in, unicode.BOMOverride(transform.Nop)))
	lines.Split(scanLines())
	lines.Buffer(nil, maxLineBytes)
	n := 1
	// After a read error, Scan first returns the incomplete line, which must not run.
	for ; !s.exited && lines.Scan() && lines.Err() == nil && ctx.Err() == nil; n++ {
		s.line = n
		if code := s.execute(ctx, lines.Text()); code != cli.ExitOK {
			return cli.StatusError{Code: code, Err: fmt.Errorf("the script stopped at line %d", n)}
		}
	}
	switch {
	case ctx.Err() != nil:
		return fmt.Errorf("interrupted before line %d", n)
	case errors.Is(lines.Err(), bufio.ErrTooLong):
		return cli.Usagef("line %d exceeds %d MiB", n, maxLineBytes>>20)
	case lines.Err() != nil:
		return fmt.Errorf("read line %d: %w", n, lines.Err())
	case s.block != nil:
		return errUnfinishedBlock
	case s.txn != nil:
		return errors.New("the script ended inside a transaction: add commit or rollback")
	}
	return nil
}

// scanLines is bufio.ScanLines, except that carriage returns end lines in input without a newline.
func scanLines() bufio.SplitFunc {
	newlines, returns := false, false
	return func(data []byte, atEOF bool) (int, []byte, error) {
		newlines = newlines || !returns && bytes.IndexByte(data, '\n') >= 0
		if returns = atEOF && !newlines; returns {
			if line, _, ok := bytes.Cut(data, []byte{'\r'}); ok {
				return len(line) + 1, line, nil
			}
		}
		return bufio.ScanLines(data, atEOF)
	}
}

// abandon rolls back the open transaction, if any.
func (s *shell) abandon() {
	if s.txn != nil {
		s.txn.Rollback()
		s.txn = nil
		s.app.Logf("the open transaction was rolled back")
	}
}

// tree returns the commands that are available in the shell's current state.
func (s *shell) tree(a *cli.App) *cobra.Command {
	root := s.newRoot(a)
	root.Long, root.Example = help, ""
	root.CompletionOptions.DisableDefaultCmd = true
	kv, _, _ := root.Find([]string{"kv"})
	for _, cmd := range slices.Clone(root.Commands()) {
		if cmd.Name() == "shell" {
			root.RemoveCommand(cmd)
		} else if twin, _, _ := kv.Find([]string{cmd.Name()}); twin != kv {
			cmd.Hidden = false // get, put and the other shortcuts
		}
	}
	if s.txn != nil {
		s.txn.Install(a, root)
	}
	add := func(names, short string, run func(context.Context, *cli.App) error) {
		name := strings.Fields(names)
		cli.AddSection(root, "Shell commands", &cobra.Command{
			Use: name[0], Aliases: name[1:], Short: short, Args: cli.ExactArgs(0),
			RunE: func(cmd *cobra.Command, _ []string) error { return run(cmd.Context(), a) },
		})
	}
	add("begin", "Start a transaction", s.begin)
	add("commit", "Commit the transaction", s.commit)
	add("rollback abort", "Discard the transaction", s.rollback)
	add("exit quit", "Leave the shell", func(context.Context, *cli.App) error {
		s.exited = true
		return nil
	})
	root.InitDefaultHelpCmd()
	if s.txn != nil {
		// A statement ignores the connection flags, so reject them as other commands do.
		validate := root.PersistentPreRunE
		root.PersistentPreRunE = func(cmd *cobra.Command, args []string) error {
			_, err := a.Target()
			return errors.Join(validate(cmd, args), err)
		}
	}
	return root
}

func noTransaction() error { return cli.Usagef("no transaction is open: start one with begin") }

func (s *shell) begin(ctx context.Context, a *cli.App) error {
	if s.txn != nil {
		return cli.Usagef("a transaction is already open, and transactions cannot be nested")
	}
	c, release, err := a.Acquire(ctx)
	if err != nil {
		return err
	}
	s.txn = kvcmd.Begin(c)
	return release() // the session keeps the client open
}

func (s *shell) commit(ctx context.Context, a *cli.App) error {
	if s.failed {
		s.failed = false
		return errors.New("nothing was written, because a line of the transaction failed: correct it, and start again with begin")
	}
	txn := s.txn
	if s.txn = nil; txn == nil {
		return noTransaction()
	}
	return txn.Commit(ctx, a)
}

func (s *shell) rollback(_ context.Context, a *cli.App) error {
	if s.txn != nil {
		s.txn.Rollback()
	} else if !s.failed {
		return noTransaction()
	}
	s.txn, s.failed = nil, false
	a.Logf("OK  rolled back")
	return nil
}

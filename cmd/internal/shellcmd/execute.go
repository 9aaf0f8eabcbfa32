package shellcmd

import (
	"cmp"
	"context"
	"errors"
	"strings"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvcmd"
	"github.com/flotilla-kv/flotilla/cmd/internal/txnscript"
)

var errUnfinishedBlock = errors.New("the if has no end, so none of its lines will run: close the block with end")

// execute runs one line, prints any error, and returns the exit code.
func (s *shell) execute(ctx context.Context, text string) int {
	l, err := s.splitter.Split(text)
	ends := l.Verb == "commit" || l.Verb == "rollback" || l.Verb == "exit"
	if s.block != nil && ends {
		// The block goes on to its end. Outside it, each remaining line would take effect at once.
		if code := s.reject(errUnfinishedBlock); !s.interactive || l.Verb != "exit" {
			return code
		}
		s.block = nil
	}
	if s.block == nil && !s.failed && l.Verb == "then" { // its if was misspelled
		s.block = &block{depth: 1}
		return s.reject(cli.Usagef("then without an if, so no line will run until end"))
	}
	code := cli.ExitUsage
	switch {
	case s.failed && !ends && l.Verb != "" && l.Verb != "help":
		return s.reject(errors.New("not run, because the transaction has failed: end it with rollback"))
	case s.block != nil || l.Verb == "if":
		code = s.extendBlock(ctx, l.Verb, text, err)
	case err != nil:
		s.app.PrintError(err)
	case l.Verb == "":
		return cli.ExitOK
	default:
		a := s.session.NewApp(s.interactive)
		code = a.Execute(ctx, s.tree(a), append([]string{l.Verb}, l.Args...))
	}
	// The lines after a begin that failed must not run alone, even if it has a typo or the spelling
	// of SQL or Redis.
	if code != cli.ExitOK && (s.txn != nil || cli.Nearest(l.Verb, "begin") != "" ||
		l.Verb == "multi" || l.Verb == "start" && strings.Contains(strings.ToLower(text), "transaction")) {
		s.fail()
	}
	return code
}

// reject reports a line that cannot run, and fails the block or transaction that it belongs to.
func (s *shell) reject(err error) int {
	s.app.PrintError(err)
	if s.block != nil {
		s.block.err = err
	} else if s.txn != nil {
		s.fail()
	}
	return cli.ExitCode(err)
}

// fail rolls back the transaction, but stays inside it. More of its lines may have been typed or
// pasted already, and outside a transaction each would take effect at once.
func (s *shell) fail() {
	s.abandon()
	if s.failed = true; s.interactive {
		s.app.Logf("note   no further line runs until you end the transaction with rollback")
	}
}

// block collects the lines of an if statement. Even after an error it continues to the statement's
// end, so that the remaining lines do not run unconditionally.
type block struct {
	lines    []string
	first    int // the number of the first line
	bytes    int
	depth    int
	previous string // the last verb
	err      error
}

// extendBlock adds a line to the if statement, and runs the statement if that completes it.
func (s *shell) extendBlock(ctx context.Context, verb, text string, invalid error) int {
	if s.block == nil {
		s.block = &block{first: max(s.line, 1)}
	}
	b := s.block
	if invalid != nil && b.err == nil {
		b.err = cli.Usagef("line %d: %v", b.first+len(b.lines), invalid)
	}
	if b.bytes += len(text) + 1; b.bytes > maxLineBytes {
		b.err = cli.Usagef("the if statement exceeds %d MiB: split it", maxLineBytes>>20)
	} else {
		b.lines = append(b.lines, text)
	}
	if verb == "if" && b.previous != "if" { // consecutive conditions share one end
		b.depth++
	} else if verb == "end" {
		b.depth--
	}
	if b.previous = cmp.Or(verb, b.previous); b.depth > 0 {
		return cli.ExitOK
	}
	s.block = nil
	a := s.session.NewApp(s.interactive)
	steps, err := txnscript.ParseLines(b.lines, b.first, false)
	switch err = cmp.Or(b.err, err); {
	case err != nil:
	case s.txn != nil:
		err = s.txn.Run(ctx, a, steps)
	default:
		err = kvcmd.RunScript(ctx, a, steps)
	}
	return a.Report(err)
}

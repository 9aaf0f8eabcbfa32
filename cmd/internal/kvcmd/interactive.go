package kvcmd

import (
	"bufio"
	"context"
	"errors"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/txnscript"
)

// Transaction is an interactive transaction of flotilla shell. It is never retried, because the
// user has chosen its writes after seeing its reads.
type Transaction struct {
	c       *client.Client
	tx      *client.Transaction
	written map[string]bool
	cancel  context.CancelFunc
}

// Begin starts a transaction. The caller must call Commit or Rollback.
func Begin(c *client.Client) *Transaction {
	// The transaction outlives each command, so it has a context of its own.
	ctx, cancel := context.WithCancel(context.Background())
	return &Transaction{c: c, tx: c.Begin(ctx), written: map[string]bool{}, cancel: cancel}
}

// Writes returns the number of keys that the transaction writes.
func (t *Transaction) Writes() int { return len(t.written) }

// Commit ends the transaction, and prints its version if it has committed.
func (t *Transaction) Commit(ctx context.Context, a *cli.App) error {
	ctx, cancel := context.WithTimeout(ctx, a.Timeout)
	defer cancel()
	defer context.AfterFunc(ctx, t.cancel)()
	defer t.cancel()
	if err := t.tx.Commit(); errors.Is(err, client.ErrConflict) {
		return &client.Error{Verb: "commit", Kind: client.ErrConflict, Detail: "another client changed keys that the transaction uses, or it ran longer than the nodes' --gc-window; nothing was written, and its reads may be outdated: run it again from begin"}
	} else if err != nil {
		return err
	}
	return printCommit(a, t.tx.Version())
}

// Rollback discards the transaction. Its writes have not left the client.
func (t *Transaction) Rollback() {
	t.cancel()
	t.tx.Rollback()
}

// Run executes steps and prints their results. After an error, the caller must call Rollback.
func (t *Transaction) Run(ctx context.Context, a *cli.App, steps []txnscript.Step) error {
	return t.run(ctx, a, steps, false)
}

// run waits at most --timeout for each result.
func (t *Transaction) run(
	ctx context.Context, a *cli.App, steps []txnscript.Step, valueOnly bool,
) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	timeout := errors.New("no response within --timeout")
	timer := time.AfterFunc(a.Timeout, func() { cancel(timeout) })
	defer timer.Stop()
	stop := context.AfterFunc(ctx, t.cancel)
	w, clock := bufio.NewWriter(a.Stdout), a.ClusterClock(t.c)
	err := txnscript.Run(t.tx.Tx, steps, t.written, func(row txnscript.Row) error {
		timer.Stop() // the output may block
		defer timer.Reset(a.Timeout)
		if a.IsJSON() {
			row.Expires = clock.Display(ctx, row.Expires)
		}
		if !row.Missing() || a.IsJSON() {
			return writeRow(a, w, row, valueOnly)
		}
		err := w.Flush()
		a.Logf("%q: not found", row.Key)
		return err
	})
	if !stop() {
		detail := "the call was cancelled"
		if errors.Is(context.Cause(ctx), timeout) {
			detail = timeout.Error()
		}
		err = &client.Error{Verb: "read", Kind: client.ErrUnavailable, Detail: detail}
	} else if len(t.written) > client.MaxTxnWrites {
		err = cli.Usagef("a transaction writes at most %d keys: split it", client.MaxTxnWrites)
	}
	return errors.Join(err, w.Flush())
}

package kvcmd

import (
	"bufio"
	"context"
	"errors"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/txnscript"
)

// Transaction is an interactive transaction of flotilla shell. It keeps the function of one
// Client.Txn call open until the user commits or rolls back.
type Transaction struct {
	c       *client.Client
	tx      *client.Tx
	written map[string]bool
	commit  chan struct{} // closed to commit
	cancel  context.CancelFunc
	running sync.WaitGroup // the Txn call
	err     error          // the result of the Txn call
}

// Begin starts a transaction. The caller must call Commit or Rollback.
func Begin(c *client.Client) *Transaction {
	// The transaction outlives each command, so it has a context of its own.
	ctx, cancel := context.WithCancel(context.Background())
	t := &Transaction{c: c, written: map[string]bool{}, commit: make(chan struct{}), cancel: cancel}
	started := make(chan struct{})
	t.running.Go(func() {
		defer cancel()
		t.err = c.Txn(ctx, func(tx *client.Tx) error {
			if t.tx != nil {
				// Txn calls again only if the attempt wrote nothing. The user chose the writes
				// after seeing values that may have changed, so they must not be replayed.
				return &client.Error{Verb: "commit", Kind: client.ErrConflict, Detail: "another client changed keys that the transaction uses, or it ran longer than the nodes' --gc-window; nothing was written, and its reads may be outdated: run it again from begin"}
			}
			t.tx = tx
			close(started)
			select {
			case <-t.commit:
				return nil
			case <-ctx.Done():
				return ctx.Err()
			}
		})
	})
	<-started
	return t
}

// Writes returns the number of keys that the transaction writes.
func (t *Transaction) Writes() int { return len(t.written) }

// Commit ends the transaction, and prints its version if it has committed.
func (t *Transaction) Commit(ctx context.Context, a *cli.App) error {
	ctx, cancel := context.WithTimeout(ctx, a.Timeout)
	defer cancel()
	defer context.AfterFunc(ctx, t.cancel)()
	close(t.commit)
	if t.running.Wait(); t.err != nil {
		return t.err
	}
	return printCommit(a, t.tx.Version())
}

// Rollback discards the transaction. Its writes have not left the client.
func (t *Transaction) Rollback() {
	t.cancel()
	t.running.Wait()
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
	err := txnscript.Run(t.tx, steps, t.written, func(row txnscript.Row) error {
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

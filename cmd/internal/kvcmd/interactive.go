package kvcmd

import (
	"context"
	"iter"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

// Transaction is an interactive transaction of flotilla shell. It keeps the function of one
// Client.Txn call open until the user commits or rolls back.
type Transaction struct {
	tx      *client.Tx
	written map[string]bool
	commit  chan struct{} // closed to commit
	cancel  context.CancelFunc
	running sync.WaitGroup // the Txn call, and reads that the user has abandoned
	err     error          // the result of the Txn call
}

// Begin starts a transaction. The caller must call Commit or Rollback.
func Begin(c *client.Client) *Transaction {
	// The transaction outlives each command, so cancelling a command must not end this context.
	ctx, cancel := context.WithCancel(context.Background())
	t := &Transaction{written: map[string]bool{}, commit: make(chan struct{}), cancel: cancel}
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
	return printCommit(a, nil, t.tx.Version(), false)
}

// Rollback discards the transaction. Its writes have not left the client.
func (t *Transaction) Rollback() {
	t.cancel()
	t.running.Wait()
}

// read calls each for every row, and waits at most timeout for the next one. A Tx has one context
// for all reads, so read abandons an interrupted read instead of cancelling it. That can only add
// keys to those that the commit validates.
func (t *Transaction) read(
	ctx context.Context, timeout time.Duration, rows iter.Seq2[client.KeyValue, error],
	each func(client.KeyValue) error,
) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var failure error // set before next is closed
	next := make(chan client.KeyValue)
	t.running.Go(func() {
		defer close(next)
		for row, err := range rows {
			if failure = err; err != nil {
				return
			}
			select {
			case next <- row:
			case <-ctx.Done():
				failure = ctx.Err()
				return
			}
		}
	})
	abandoned := &client.Error{Verb: "read", Kind: client.ErrUnavailable}
	timer := time.NewTimer(timeout)
	defer timer.Stop()
	for ; ; timer.Reset(timeout) {
		select {
		case row, more := <-next:
			if !more {
				return failure
			}
			if err := each(row); err != nil {
				return err
			}
		case <-timer.C:
			abandoned.Detail = "no response within --timeout"
			return abandoned
		case <-ctx.Done():
			abandoned.Detail = "the call was cancelled"
			return abandoned
		}
	}
}

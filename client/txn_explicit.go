package client

import (
	"context"
	"errors"
	"runtime"
	"sync/atomic"
)

// View calls f once, with a reader whose reads all come from one snapshot. Nothing is validated or
// retried, no writer is delayed, and there is no limit on the keys. View returns f's error.
//
// The snapshot has every write that was acknowledged, or returned by any read, before the call. It
// has all of a transaction's writes or none, and with each transaction, all that it read. Of two
// unrelated writes that both overlap the view's first read, it may have only the later one. A
// read-only [Client.Txn] rules that out too.
//
// The first read waits for a node to collect the other nodes' clocks. If a range is unavailable
// then, later reads of it fail with [ErrUnavailable] if it has newer writes to their keys.
//
// Once the snapshot is older than the nodes' --gc-window, reads may fail with [ErrTooOld].
func (c *Client) View(ctx context.Context, f func(r Reader) error) (err error) {
	defer c.observe(&ctx, "View", nil).end(&err)
	err = errAborted
	return c.txns.View(ctx, f)
}

// View implements Client.View.
func (c *txnRunner) View(ctx context.Context, f func(r Reader) error) error {
	tx := c.forView(false).newTx(ctx, &retryState{certify: true})
	defer tx.end(nil)
	return f(tx.NoConflict())
}

// Transaction is a transaction that the caller ends and, if it wishes, retries; see [Client.Begin].
type Transaction struct {
	*Tx
	done atomic.Bool
	call *observation
}

// Begin starts a transaction for callers that cannot give [Client.Txn] a function to run again. ctx
// applies to all of its reads and to its commit.
//
// The guarantees are those of Txn, but only once [Transaction.Commit] has succeeded. Until then,
// the reads are those of a [Client.View], so commit a read-only transaction too.
// Begin reserves no keys to read, so under constant contention it may conflict every time.
// Prefer Txn, whose retries take turns.
//
// Nodes keep no state for a transaction before its commit, so a forgotten one holds nothing.
func (c *Client) Begin(ctx context.Context) *Transaction {
	o := c.observe(&ctx, "Begin", nil)
	t := c.txns.Begin(ctx)
	t.call = o
	return t
}

// Begin implements Client.Begin.
func (c *txnRunner) Begin(ctx context.Context) *Transaction {
	tx := c.forView(true).newTx(ctx, &retryState{certify: true})
	tx.claims = make(claims)
	runtime.AddCleanup(tx, claims.release, tx.claims) // they count against the sessions' limits
	return &Transaction{Tx: tx}
}

// Commit ends the transaction, and applies its writes. It returns the errors of [Client.Txn], and
// [ErrConflict] where Txn would retry: nothing was written, and a new transaction may succeed.
func (t *Transaction) Commit() (err error) {
	if t.done.Swap(true) {
		return errTxEnded()
	}
	defer t.call.end(&err)
	defer t.releaseClaims()
	retry := retryState{c: t.c}
	defer retry.release()
	again, err := t.commit(nil, &retry)
	if again {
		return errConflicted()
	}
	return err
}

func errConflicted() error {
	return &Error{
		Verb: txnVerb, Kind: ErrConflict,
		Detail: "another transaction got in its way, or its snapshot is too old; nothing was written, so run it again",
	}
}

// Rollback ends the transaction without writing anything. It does nothing after Commit, so it can
// be deferred.
func (t *Transaction) Rollback() {
	if !t.done.Swap(true) {
		t.end(errors.New("rolled back"))
		t.releaseClaims()
		t.call.end(&errAborted)
	}
}

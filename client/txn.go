package client

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tidwall/btree"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/signal"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Transaction limits. A transaction that exceeds them fails with [ErrTooLarge] and writes nothing.
const (
	MaxTxnWrites = 32_768 // keys written
	// MaxTxnReads limits the keys and spans that a transaction reads, if it also writes.
	MaxTxnReads = 32_768
	MaxTxnBytes = 32 << 20 // total size of the keys and values written
	// MaxTxnKeys is a number of keys that every release lets a transaction read, and write.
	MaxTxnKeys = 4096
	// maxReadKeyBytes limits the total size of the keys that a writing transaction reads, so that
	// the read set fits into one frame.
	maxReadKeyBytes = 8 << 20
)

// Txn runs f as a transaction over any keys in any ranges. Either all of its writes take effect, at
// one moment between the call and its return, or none do. Transactions and all other operations
// together are strictly serializable.
//
//	err := c.Txn(ctx, func(tx *client.Tx) error {
//		from, err := tx.Get(accounts["Ada"])
//		if err != nil {
//			return err
//		}
//		...
//		tx.Put(accounts["Ada"], less)
//		tx.Put(accounts["Grace"], more)
//		return nil
//	})
//
// After a conflict, Txn calls f again, so f must have no side effects except through tx. Each call
// of f reads from one consistent snapshot. If f returns an error, nothing is written and Txn
// returns that error. [ErrUnavailable] means that the transaction did not commit and never will.
// [ErrUnknownOutcome] means that the response to the commit was lost.
//
// A read-only transaction never fails because of writers, however long it runs. f runs once if it
// starts with a Get and stays within one range, if it makes a single scan without a limit, or if
// nothing writes its keys meanwhile. Otherwise the client delays the writers of those keys for a
// round trip, and runs f again at a snapshot that is current for them. If f reads different keys
// each time, it may need one more attempt for each range.
//
// Before it retries, a transaction reserves the contended keys, and others wait for it for at most
// 5 s. If f repeatedly takes longer than that and conflicts, or repeatedly outlasts the nodes'
// --gc-window, Txn fails with [ErrUnavailable].
func (c *Client) Txn(ctx context.Context, f func(tx *Tx) error) (err error) {
	defer c.observe(&ctx, "Txn", nil).end(&err)
	err = errAborted
	return c.txns.Txn(ctx, f)
}

// txnRunner runs transactions. It uses env for all I/O, time and randomness, so that the simulator
// can run this code deterministically.
type txnRunner struct {
	env      plumbing.Env
	clientID uint64
	cluster  uint64 // the cluster's ID, for positions
	// firstPage, if set, adapts the size of a scan's first page; see firstPageBytes.
	firstPage *atomic.Int32
	client    *Client // only to observe calls; nil in a node or the simulator
}

// Txn implements Client.Txn. The two-phase commit itself is in client/core/txn.go.
func (c *txnRunner) Txn(ctx context.Context, f func(tx *Tx) error) error {
	retry := retryState{c: c}
	defer retry.release()
	for {
		again, err := c.try(ctx, f, &retry)
		if !again {
			return err
		}
		if err := retry.wait(ctx); err != nil {
			return retry.gaveUp(err)
		}
	}
}

// try makes one attempt at a transaction, and reports whether to retry.
func (c *txnRunner) try(
	ctx context.Context, f func(tx *Tx) error, retry *retryState,
) (again bool, err error) {
	tx := c.newTx(ctx, retry)
	defer tx.releaseClaims()
	return tx.commit(f(tx), retry)
}

func (c *txnRunner) newTx(ctx context.Context, retry *retryState) *Tx {
	tx := &Tx{c: c, ctx: ctx, began: c.env.Now(), reads: make(map[string]*txRead)}
	tx.reserved, tx.view, tx.snapshot = len(retry.reserved) > 0, retry.certify, retry.snapshot
	tx.observed = c.client.observationOf(ctx).beginRun()
	return tx
}

// commit ends an attempt whose function has returned a result, and reports whether to retry.
func (tx *Tx) commit(result error, retry *retryState) (again bool, err error) {
	c, ctx, began := tx.c, tx.ctx, tx.began
	if result == nil {
		result = tx.unmarkDetached()
	}
	t := tx.end(result)
	function := c.env.Now() - began
	if tx.collected.Load() && t != nil {
		retry.noteConflict(t, function, function)
		err := retry.outlived(function)
		return err == nil, err
	}
	if t == nil {
		return false, tx.err
	}
	retry.movesOn = tx.movesOn
	t, r, cause := retry.commit(ctx, t, function)
	if tx.dropOptional(&r) {
		t, r, cause = retry.commit(ctx, tx.end(nil), function)
	}
	switch r.Code {
	case kv.CodeOK:
		if tx.err == nil {
			tx.version.Store(uint64(r.Timestamp))
			tx.attached.apply()
		}
		return false, tx.err
	case kv.CodeConflict, kv.CodeLocked, kv.CodeBelowThreshold:
		if t.TimedOut && len(t.Contended) == 0 && r.Code == kv.CodeLocked {
			retry.timeouts++
			return true, nil
		}
		retry.noteConflict(t, function, c.env.Now()-began)
		// Reads below the GC threshold cannot be validated, and nodes report that as a conflict.
		if c.isCollectable(t.Since) {
			err := retry.outlived(function)
			return err == nil, err
		}
		err := retry.hopeless()
		return err == nil, err
	default:
		var key []byte
		if (r.Code == kv.CodeTooLarge || r.Code == kv.CodeInvalid) && len(t.Contended) == 1 {
			key, _ = kv.StripUserKey(t.Contended[0])
		}
		return false, cmp.Or(tx.err, failure(txnVerb, key, &r, cause))
	}
}

// isCollectable reports whether a snapshot is older than the GC window that nodes reported.
func (c *txnRunner) isCollectable(at hlc.Timestamp) bool {
	window := c.env.GCWindow().Milliseconds()
	return at != 0 && window > 0 && c.present().Wall()-at.Wall() > window
}

// present estimates the current cluster time. It returns 0 until a node has responded.
func (c *txnRunner) present() (ts hlc.Timestamp) {
	c.env.WithCore(func(k *core.Core, now time.Duration) { ts = k.Present(now) })
	return ts
}

const txnVerb = "transaction"

// Tx is one attempt of a transaction; see [Client.Txn]. It is safe for concurrent use, but is valid
// only until the transaction's function returns. After that, methods that return an error fail with
// [ErrInvalid]. The others, such as [Tx.Put], panic if the attempt went on to commit without them.
type Tx struct {
	c        *txnRunner
	ctx      context.Context
	began    time.Duration
	reserved bool // the attempt holds reservations, so others may be waiting for it
	borrows  bool // the values that are put never change, so they need no copy
	readOnly bool // see ReadOnly
	movesOn  bool // see MovesOn
	view     bool // the runner's env collects the clocks before the first read

	observed *observation // the transaction's, if the calls of this Tx are reported

	first      signal.Mutex // held by the read that chooses the snapshot
	sequenceMu signal.Mutex // held during a read-modify-write of a counter

	version   atomic.Uint64 // 0 until committed
	collected atomic.Bool   // a read failed because the snapshot was garbage collected

	mu    sync.Mutex
	ended bool
	// The snapshot's timestamp is 0 until it is chosen. It must never change afterwards: concurrent
	// reads use it immediately, and the commit validates all reads from this timestamp on. Only the
	// core writes the stamps, during the first read.
	snapshot

	reads      map[string]*txRead
	batches    []txBatch // reads that are not in the map yet
	spans      []kv.Check
	quietSpans map[int]bool // the indexes of the spans whose scans were quiet
	// deletedUntil has the position up to which the transaction has deleted the rows of a scan.
	deletedUntil map[scanStart][]byte
	writes       btree.Map[string, kv.Op]
	bytes        int
	// optional has the keys that only PutIfSpace has written.
	optional map[string]bool
	// readBytes is the total size of the keys read, which the commit sends for validation.
	readBytes int

	// sessionsSeen has the timestamps of noteSession, and validateFrom the lowest that was used.
	sessionsSeen map[SessionID]hlc.Timestamp
	validateFrom hlc.Timestamp

	lockAccess lockAccess

	attached attachments
	holders  map[string]*Session // the session that each key is being attached to
	claims   claims
	err      error // why the transaction cannot commit
}

// Version returns the version of the transaction's writes, or of its snapshot if it wrote nothing.
// It is 0 until [Client.Txn] has returned without an error.
func (tx *Tx) Version() Version { return Version(tx.version.Load()) }

// Snapshot returns the version at which this attempt reads, or 0 before its first read.
func (tx *Tx) Snapshot() Version { return Version(tx.currentSnapshot()) }

// readFailed returns err. If the read failed because the snapshot was garbage collected, it also
// marks the attempt for a retry.
func (tx *Tx) readFailed(err error) error {
	if errors.Is(err, ErrTooOld) {
		tx.collected.Store(true)
	}
	return err
}

func isNotFound(err error) bool { return errors.Is(err, ErrNotFound) }

func hlcOf(v Version) hlc.Timestamp { return hlc.Timestamp(v) }

// currentSnapshot returns the read timestamp, or 0 if it has not been chosen.
func (tx *Tx) currentSnapshot() hlc.Timestamp {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	return tx.at
}

func errTxEnded() error {
	return &Error{
		Verb: txnVerb, Kind: ErrInvalid, Detail: "the transaction has ended: use a Tx only inside its function, or before its commit",
	}
}

// acquireSnapshot returns the read timestamp. The first read gets 0 and must choose it; other reads
// block until that one calls release.
func (tx *Tx) acquireSnapshot() (at hlc.Timestamp, release func()) {
	tx.first.Lock()
	if at = tx.currentSnapshot(); at != 0 {
		tx.first.Unlock()
		return at, func() {}
	}
	return 0, tx.first.Unlock
}

// fix sets the snapshot.
func (tx *Tx) fix(at hlc.Timestamp) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	tx.at, tx.current = at, nil
}

// Put buffers a write until the transaction commits. An invalid key or value makes [Client.Txn]
// fail.
func (tx *Tx) Put(key, value []byte) { tx.put(key, value, 0) }

func (tx *Tx) put(key, value []byte, lifetime kv.Lifetime) {
	tx.write("put", key, kv.Op{Value: tx.own(value), Lifetime: lifetime})
}

// own returns a value that is not nil, and that the caller will not change.
func (tx *Tx) own(value []byte) []byte {
	if tx.borrows && value != nil {
		return value
	}
	return append([]byte{}, value...)
}

// Delete buffers a deletion until the transaction commits. The key need not exist.
func (tx *Tx) Delete(key []byte) { tx.write("delete", key, kv.Op{Delete: true}) }

// failure returns why the transaction cannot commit, or nil.
func (tx *Tx) failure() error {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	return tx.err
}

func (tx *Tx) write(verb string, key []byte, op kv.Op) {
	k, err := internalKey(verb, key)
	op.Key = k
	tx.unhold(key)
	tx.set(op, err)
}

// set buffers a write, or records err if it is not nil.
func (tx *Tx) set(op kv.Op, err error) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	tx.setLocked(op, err)
}

func (tx *Tx) setLocked(op kv.Op, err error) {
	if tx.ended {
		// A failed attempt writes nothing anyway, and its goroutines may outlive it. Any other may
		// already have committed, so no error is left that could report the lost write.
		if tx.err == nil {
			panic(errTxEnded()) //lint:allow panic a misuse that would otherwise lose a write
		}
		return
	}
	if err != nil {
		tx.fail(err)
		return
	}
	if op.Lifetime == kv.Keep {
		// A buffered write has already replaced the stored expiry, unless it is an addition.
		switch own, ok := tx.writes.Get(string(op.Key)); {
		case own.Add && own.Lifetime != 0:
			tx.fail(errKeepAndAdd(op.Key))
		case ok && !own.Add:
			op.Lifetime = own.Lifetime
		}
	}
	delete(tx.optional, string(op.Key))
	before, _ := tx.writes.Set(string(op.Key), op)
	tx.bytes += len(op.Value) - len(before.Value)
	if before.Key == nil {
		tx.bytes += len(op.Key)
	}
	tx.checkLimits()
}

// fail records why the transaction cannot commit. REQUIRES: mu is held.
func (tx *Tx) fail(err error) {
	if tx.err == nil && !tx.ended {
		tx.err = err
	}
}

// checkLimits fails the transaction if it exceeds a limit. REQUIRES: mu is held.
func (tx *Tx) checkLimits() {
	if tx.writes.Len() == 0 {
		return
	}
	tx.indexBatches()
	detail := ""
	switch {
	case tx.writes.Len() > MaxTxnWrites:
		detail = fmt.Sprintf("more than %d keys written", MaxTxnWrites)
	case len(tx.reads)+len(tx.spans) > MaxTxnReads:
		detail = fmt.Sprintf("more than %d keys and spans read by a transaction that writes", MaxTxnReads)
	case tx.readBytes > maxReadKeyBytes:
		detail = fmt.Sprintf("more than %d MiB of keys read", maxReadKeyBytes>>20)
	case tx.bytes > MaxTxnBytes:
		detail = fmt.Sprintf("more than %d MiB written", MaxTxnBytes>>20)
	default:
		return
	}
	tx.fail(&Error{Verb: txnVerb, Kind: ErrTooLarge, Detail: detail + "; split the transaction"})
}

// end finishes the attempt after f has returned err, and returns what to commit.
//
// If the attempt failed, the result contains only its reads. The snapshot may have been stale in
// some range, so f may have failed because of outdated data; the error is therefore returned only
// if the reads validate. A nil result means that the error is returned without validation.
func (tx *Tx) end(err error) *core.Commit {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	tx.ended = true
	if err != nil {
		tx.err = err
	}
	// The spans stay intact, because dropOptional needs a second commit.
	t := &core.Commit{Since: tx.at, Reads: slices.Clip(tx.spans)}
	if tx.err != nil {
		if tx.at == 0 || tx.ctx.Err() != nil {
			return nil
		}
		tx.writes.Clear()
	} else if tx.validateFrom != 0 && (t.Since == 0 || tx.validateFrom < t.Since) {
		t.Since = tx.validateFrom
	}
	if tx.writes.Len() == 0 && t.Since == tx.at && tx.isQuiet() {
		return &core.Commit{Since: tx.at, Quiet: true}
	}
	tx.indexBatches()
	tx.writes.Scan(func(k string, op kv.Op) bool {
		if tx.reads[k] != nil && !canary.On(canary.TxnLostUpdate) {
			op.Expect, op.ExpectedVersion = kv.ExpectUnchanged, tx.at
		}
		tx.mark(&op)
		t.Writes = append(t.Writes, op)
		return true
	})
	t.Reads = slices.Grow(t.Reads, max(len(tx.reads)-len(t.Writes), 0))
	partly := canary.On(canary.SnapshotPartlyRefreshed) && len(t.Writes) == 0
	for k, read := range tx.reads {
		if _, written := tx.writes.Get(k); !written && !(partly && read.quiet) {
			t.Reads = append(t.Reads, kv.Check{Key: []byte(k)})
		}
	}
	if len(t.Writes) > 0 && tx.validateFrom > t.Since && tx.onlyRequiresSessions(t.Reads) {
		t.Since = tx.validateFrom
	}
	if canary.On(canary.TxnReadsUnchecked) && len(t.Writes) == 0 {
		t.Reads = nil
	}
	slices.SortFunc(t.Reads, func(a, b kv.Check) int {
		return cmp.Or(bytes.Compare(a.Key, b.Key), bytes.Compare(a.End, b.End))
	})
	return t
}

// checkSession returns an error unless the transaction can still attach a key to s.
func (tx *Tx) checkSession(s *Session, key []byte) error {
	tx.mu.Lock()
	ended := tx.ended
	tx.mu.Unlock()
	switch {
	case ended:
		return errTxEnded()
	case s == nil:
		return tx.abort(invalidOption("put", key, "the session is nil: to write a key without a session, use Put"))
	}
	return s.Err()
}

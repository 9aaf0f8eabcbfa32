package client

import (
	"cmp"
	"slices"
	"sync"

	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// This file has the client's part of the rules in proto/kv/marks.go.

// lockAccess says what a transaction may do to the keys of locks.
type lockAccess uint8

const (
	sparesLocks   lockAccess = iota // it fails instead of replacing one
	joinsLocks                      // the same, except for a ticket key that it has read
	replacesLocks                   // it may replace them
	writesLock                      // it is a lock's own, and marks its keys
)

// WriteLock declares that a transaction is a lock's or an election's own.
func (internalFuncs) WriteLock(tx *Tx) { tx.setLockAccess(writesLock) }

// JoinLocks is for a transaction that may be a lock's own, in a client that does not say so. Such a
// lock marks no key, and the only key that it shares with others is the ticket key.
func (internalFuncs) JoinLocks(tx *Tx) { tx.setLockAccess(joinsLocks) }

// ReplaceLocks lets a transaction write the keys of locks, without marking them.
func (internalFuncs) ReplaceLocks(tx *Tx) { tx.setLockAccess(replacesLocks) }

func (tx *Tx) setLockAccess(a lockAccess) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	tx.lockAccess = a
}

// DeleteLockOp is DeleteOp for a key of a lock, in a Batch.
func (internalFuncs) DeleteLockOp(key []byte, opts ...CompareOption) Op {
	op := DeleteOp(key, opts...)
	op.replacesLock = true
	return op
}

// DeleteIfVersion is Tx.Delete with a condition, whose failure is a conflict. It saves a read.
func (internalFuncs) DeleteIfVersion(tx *Tx, key []byte, v Version) {
	tx.write("delete", key, kv.Op{Delete: true, Expect: kv.ExpectVersion, ExpectedVersion: hlcOf(v)})
}

// WithLockKeys makes a scan include the keys of locks.
func (internalFuncs) WithLockKeys() ScanOption {
	return scanOption(func(s *scan) { s.withLocks = true })
}

// spareLock makes a write to one key fail if that belongs to a lock.
func spareLock(r *kv.Request) {
	if kv.IsLockKey(r.Key) {
		r.Flags |= kv.FlagSparesLock
	}
}

// mark completes a write of the transaction. REQUIRES: mu is held.
func (tx *Tx) mark(op *kv.Op) {
	if op.Key[0] != kv.UserPrefix {
		return
	}
	if tx.holders[string(op.Key[1:])] != nil {
		op.Marks |= rows.MarkSession
	}
	if !kv.IsLockKey(op.Key) {
		return
	}
	switch tx.lockAccess {
	case sparesLocks:
		op.SparesLock = true
	case joinsLocks:
		op.SparesLock = !kv.IsTicketKey(op.Key) || tx.reads[string(op.Key)] == nil
	case writesLock:
		op.Marks |= rows.MarkLock
	}
}

// unmarkDetached rewrites the keys that the transaction detaches without writing them. With their
// marks, they would be permanent keys that exports omit. No export has the keys of a lock.
func (tx *Tx) unmarkDetached() error {
	var detached []attachment
	tx.mu.Lock()
	for a, attached := range tx.attached {
		if !attached && tx.lockAccess != writesLock {
			if _, written := tx.writes.Get(string(kv.UserKey(nil, []byte(a.key)))); !written {
				detached = append(detached, a)
			}
		}
	}
	tx.mu.Unlock()
	for group := range slices.Chunk(detached, sessionScans) {
		errs := make([]error, len(group))
		var reading sync.WaitGroup
		for i, a := range group {
			reading.Go(func() { errs[i] = tx.unmark(a.s.id, []byte(a.key)) })
		}
		reading.Wait()
		if err := cmp.Or(errs...); err != nil {
			return err
		}
	}
	return nil
}

// unmark rewrites a key if it has the mark of a session, and is attached to this one.
func (tx *Tx) unmark(id SessionID, key []byte) error {
	reader := Reader{tx: tx, checked: true, call: tx.observed} // part of the commit
	for row, err := range reader.Scan(key, append(slices.Clip(key), 0)) {
		if err != nil || !row.Attached {
			return err
		}
		// The transaction has deleted the attachment, so its own reads do not show it.
		r, cause := tx.c.env.Do(tx.ctx, &kv.Request{
			Verb: kv.VerbGet, Key: kv.AttachedKey(uint64(id), kv.UserKey(nil, key)),
			Timestamp: tx.currentSnapshot(),
		})
		if r.Code != kv.CodeOK && r.Code != kv.CodeNotFound {
			return tx.readFailed(failure("detach", key, &r, cause))
		}
		if r.Found && Version(r.Timestamp) == row.Version {
			tx.Put(key, row.Value)
		}
	}
	return nil
}

// hides reports whether the scan omits a row.
func (s *scan) hides(row *kv.KeyValue) bool { return row.Marks.OfLock() && !s.withLocks }

// widen makes the next requests of a scan with a limit ask for more rows, if a page has rows that
// it omits. It reports whether those have kept a full page from reaching the limit.
func (s *scan) widen(request *kv.Request, r *kv.Response) (short bool) {
	if request.Limit == 0 {
		return false
	}
	hidden := 0
	for i := range r.Rows {
		if s.hides(&r.Rows[i]) {
			hidden++
		}
	}
	if short = len(r.Rows)-hidden < s.limit-s.count && hidden > 0 && r.More; short {
		s.spare = min(scanGrowth*max(s.spare, hidden), kv.MaxScanLimit)
	}
	return short && len(r.Rows) == int(request.Limit)
}

// scanGrowth is the factor by which widen adds rows.
const scanGrowth = 8

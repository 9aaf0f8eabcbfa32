package client

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A read-only transaction needs no validation at commit if its snapshot is known to be current for
// everything it reads (client/core/txn_snapshot.go). Within one range, the first read establishes
// that. Across ranges, the snapshot is verified before the function uses it, which requires
// predicting the reads: from the span of its first scan, or from an earlier attempt.
//
// A first GetAll of 2 to 16 keys chooses its own snapshot to save a round trip, and so may need a
// second attempt. The client remembers the reads of 64 such transactions, which then need one. If a
// function reads different keys each time, the client verifies their common prefixes. If there are
// none, the eighth attempt takes reservations, and the twelfth failure returns ErrUnavailable.
//
// After four failures or 250 ms, the client blocks the writers of those ranges: in key order, or
// all at once if that would take over 250 ms. In the second case it can deadlock with a transaction
// that reserves several of them, until its reservation ends. A node ends such a reservation after
// 100 to 350 ms plus five round trips to its farthest peer, and then refuses others in that range
// for a second. Users without write permission can make no other kind. If no verification succeeds
// within five seconds plus a round trip per range, a client with write permission reserves its
// reads like any other transaction, one range at a time. That can block the writers of the first
// ranges for several seconds. A single verification that takes five seconds, for example because a
// range is unavailable, also ends the verifications. A client that is far from constantly written
// ranges may still fail with ErrUnavailable.

const (
	// optimisticVerifications is the number of verification attempts made without blocking writers.
	// None of them begins after optimisticFor, which matters on a long link.
	optimisticVerifications = 4
	optimisticFor           = 250 * time.Millisecond
	// maxOrderedReserve is how long it may take to reserve ranges one at a time.
	maxOrderedReserve = 250 * time.Millisecond
	// maxVerifications is the total number of verification attempts. Their backoffs add up to about
	// two seconds, to outlast the one second for which a node rejects new brief reservations after
	// it has ended one.
	maxVerifications = 32
	// maxVerifiedRanges limits how many ranges a transaction's first scan may span and still get a
	// verified snapshot. Verifying more could be wasted work, since the caller may read only a
	// small part of the span.
	maxVerifiedRanges = 64
	// Limits on the number of entries in readSets, and on the key bytes per entry.
	maxReadSets     = 64
	maxReadSetBytes = 64 << 10
)

// snapshot is a read timestamp, and the spans in which the data at that timestamp is known to be up
// to date.
type snapshot struct {
	at    hlc.Timestamp // 0 if there is no snapshot
	spans []kv.Check
}

// verifySnapshot returns a snapshot that is current for the sorted spans, or the zero value.
// Verification fails if a span is written during its two round trips. If that keeps happening, a
// brief reservation blocks writers for those round trips. The reservation affects only progress,
// not safety.
func (c *txnRunner) verifySnapshot(ctx context.Context, spans []kv.Check) snapshot {
	// Giving up leads to reserving one range at a time, so the timeout grows with the cost of that.
	limit := kv.MaxTurn
	c.env.WithCore(func(k *core.Core, _ time.Duration) {
		limit += k.SerialRoundTrips(k.FirstKeys(spans))
	})
	ctx, cancel := c.env.WithTimeout(ctx, limit)
	defer cancel()
	retry, began, reservations := retryState{c: c}, c.env.Now(), 0
	fastest := kv.MaxTurn // of the verifications, as an estimate of the round trip
	for try := range maxVerifications {
		if reservations > 0 && c.backoff(ctx, reservations) != nil {
			break
		}
		if try >= optimisticVerifications || c.env.Now()-began > optimisticFor {
			retry.reserveBriefly(ctx, spans, fastest)
			reservations++
		}
		at, sent := c.present(), c.env.Now()
		r := c.verifyOnce(ctx, at, spans)
		fastest = min(fastest, c.env.Now()-sent)
		retry.release()
		switch r.Code {
		case kv.CodeOK:
			return snapshot{at: at, spans: spans}
		case kv.CodeConflict, kv.CodeLocked:
		default: // the function's own reads will report the error
			return snapshot{}
		}
	}
	return snapshot{}
}

// verifyOnce makes one verification. Its timeout does not grow with the number of ranges, because
// the spans may include an unavailable range that the transaction's function never reads.
func (c *txnRunner) verifyOnce(
	ctx context.Context, at hlc.Timestamp, spans []kv.Check,
) kv.Response {
	ctx, cancel := c.env.WithTimeout(ctx, kv.MaxTurn)
	defer cancel()
	r, _ := c.env.Commit(ctx, &core.Commit{Since: at, Reads: spans, Verify: true})
	return r
}

// reserveBriefly blocks the writers of sorted spans, unless a node refuses that. It reserves in key
// order, like writers, which rules out deadlock. If the first reservation would then expire before
// the last is granted, it asks all ranges at once, and only that expiry ends a deadlock.
func (s *retryState) reserveBriefly(ctx context.Context, spans []kv.Check, trip time.Duration) {
	var keys [][]byte
	var ordered time.Duration
	s.c.env.WithCore(func(k *core.Core, _ time.Duration) {
		keys = k.FirstKeys(spans)
		// A verification ends at its first conflict, so trip may be that to the nearest leader.
		ordered = max(time.Duration(len(keys))*trip, k.SerialRoundTrips(keys))
	})
	if len(keys) <= 1 || ordered <= maxOrderedReserve {
		_, _ = s.reserve(ctx, spans, kv.FlagBrief) // if ctx has ended, the verification fails too
		return
	}
	s.ticket, s.reserved = s.c.ticket(), keys
	requests := make([]kv.Request, len(s.reserved))
	for i, key := range s.reserved {
		rest := core.Beyond(spans, key)
		requests[i] = kv.Request{
			Verb: kv.VerbReserve, Key: key, Checks: rest, Ticket: s.ticket, Flags: kv.FlagBrief,
			Value: s.modes(rest),
		}
	}
	responses, _ := s.c.env.DoAll(ctx, requests) // if ctx has ended, the verification fails too
	if slices.ContainsFunc(responses, func(r kv.Response) bool { return r.Code != kv.CodeOK }) {
		s.release()
	}
}

// inOneRange reports whether ordered spans lie within one cached range.
func (c *txnRunner) inOneRange(spans []kv.Check) (one bool) {
	if len(spans) == 0 {
		return false
	}
	last := spans[len(spans)-1]
	all := kv.Check{Key: spans[0].Key, End: last.End}
	if len(last.End) == 0 {
		all.End = append(slices.Clone(last.Key), 0)
	}
	c.env.WithCore(func(k *core.Core, _ time.Duration) { one = k.RangesIn(all, 1) == 1 })
	return one
}

// use adopts a verified snapshot. It returns false if s is the zero value.
func (tx *Tx) use(s snapshot) bool {
	if s.at == 0 {
		return false
	}
	tx.mu.Lock()
	defer tx.mu.Unlock()
	tx.at, tx.chosen, tx.current = s.at, true, s.spans
	return true
}

// exactSnapshot returns the snapshot that a leader has chosen for the first read.
func (tx *Tx) exactSnapshot(at hlc.Timestamp, first *kv.Request, r *kv.Response) snapshot {
	s := snapshot{at: at}
	if r.Exactness() != 0 {
		tx.c.env.WithCore(func(k *core.Core, _ time.Duration) {
			if span, ok := k.ExactSpan(first, r.Exactness()); ok {
				s.spans = []kv.Check{span}
			}
		})
	}
	return s
}

// useExact adopts a snapshot from exactSnapshot.
func (tx *Tx) useExact(s snapshot) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	tx.at, tx.current = s.at, s.spans
}

// predict runs before the transaction's first read. If readSets has an earlier transaction that
// began with the same key, predict assumes that this one will read the same spans, and verifies a
// snapshot for them.
func (tx *Tx) predict(key []byte) {
	at, release := tx.acquireSnapshot()
	defer release()
	if at != 0 || tx.reserved || tx.certify {
		return
	}
	spans := tx.c.readSets.find(key)
	tx.mu.Lock()
	repeated := tx.firstKey != nil
	tx.firstKey, tx.predicted = key, spans
	tx.mu.Unlock()
	if spans != nil && !repeated {
		tx.use(tx.c.verifySnapshot(tx.ctx, spans))
	}
}

// verifyScan replaces the snapshot of a scan's first page with a verified one, and reports whether
// it did. It does so if the transaction may be read-only and the leader has not confirmed that the
// snapshot is current for the whole span. The range cache is not used for this check, because it
// may have missed a split.
//
// REQUIRES: tx.first is held.
func (tx *Tx) verifyScan(s *scan, exact snapshot) bool {
	tx.mu.Lock()
	span, ranges, unchecked := kv.Check{Key: s.lo, End: s.hi}, 0, tx.unchecked
	writes, certified := tx.writes.Len() > 0, core.Covers(exact.spans, []kv.Check{span})
	tx.mu.Unlock()
	if writes || certified || tx.reserved || unchecked || s.limit > 0 {
		return false
	}
	tx.c.env.WithCore(func(k *core.Core, _ time.Duration) {
		ranges = k.RangesIn(span, maxVerifiedRanges)
	})
	return ranges <= maxVerifiedRanges && tx.use(tx.c.verifySnapshot(tx.ctx, []kv.Check{span}))
}

// readSets caches the read sets of recent read-only transactions that had to retry, indexed by the
// first key they read. Applications tend to repeat such transactions, and with the cached read set
// the next run needs only one attempt.
type readSets struct {
	mu      sync.RWMutex
	byFirst map[string][]kv.Check
	order   []string // oldest first
}

func (s *readSets) find(first []byte) []kv.Check {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.byFirst[string(first)]
}

func (s *readSets) remember(first []byte, spans []kv.Check) {
	size := 0
	for _, span := range spans {
		size += len(span.Key) + len(span.End)
	}
	if size > maxReadSetBytes {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.byFirst == nil {
		s.byFirst = make(map[string][]kv.Check)
	}
	if s.byFirst[string(first)] == nil {
		s.order = append(s.order, string(first))
	}
	s.byFirst[string(first)] = spans
	if len(s.order) > maxReadSets {
		delete(s.byFirst, s.order[0])
		s.order = s.order[1:]
	}
}

func (s *readSets) forget(first []byte) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.byFirst, string(first))
	s.order = slices.DeleteFunc(s.order, func(k string) bool { return k == string(first) })
}

package core

import (
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Parallel commits. If every key that was read is also written, the locks validate all reads, and
// nothing can fail after the last one. The coordinator then stages its locks: it marks each lock
// request, and lists the others in the anchor's. The transaction is implicitly committed if
//
//   - every listed request holds staged locks,
//   - the highest of their timestamps, C, is at most the limit L, which is the anchor's timestamp
//     plus kv.StagingWindow, and
//   - no locked key has expired at C.
//
// A coordinator that sees this acknowledges the commit after one round of consensus. The decide and
// resolve steps follow in the background, unchanged. The first record at the anchor still decides
// the transaction, and the order of transactions is still that of their last locks (txn.go). Safety
// needs two more things: an acknowledged transaction gets only a commit record at C, and one that
// was reported as failed never gets one.
//
// Locks are stable. While a transaction may become implicitly committed, nobody releases one of its
// locks before the anchor has a record. A lock's response depends only on the lock and on the key's
// expiry, which cannot change. Everyone therefore computes the same C and L.
//
// A dead coordinator. The anchor does not let a resolver abort a staged transaction, and returns
// the list instead. The resolver queries every listed key at L. If the conditions hold, it requests
// the commit record at C. Otherwise it forces an abort. If the missing lock was in fact resolved,
// the anchor has the commit record or its version, and that answer wins.
//
// Late lock requests. A query is a read at L, so a lock that it did not find can only be taken
// above L, and the coordinator will not acknowledge it. An anchor without a lock records an abort,
// which refuses the late request. A coordinator whose locks are all there, but too late or not
// staged, requests the commit record and waits for it. Clock offsets therefore decide only whether
// a commit takes one round or two.
//
// Failures. A lock request that was refused, with all of its attempts answered, never gets its
// staged locks. The transaction is then an ordinary one, and may release its locks without a
// record. If that request is divided and sent again, the pieces are not staged, because the list
// does not have them. In all other cases the coordinator forces an abort at the anchor, and reports
// what the anchor has recorded. That may be a commit by a resolver.
//
// The commit record outlives all locks. A divided request makes the staged list incomplete, so a
// resolver deletes the record only if it has found every listed lock staged.
//
// Expiry is covered by the third condition, which all parties evaluate on the same responses. A TTL
// counts from C. Stored locks do not say which writes are blind, so the condition covers them all.
// If only values that are replaced blindly have expired, the coordinator requests the commit record
// and waits for it, as it does for late locks.
//
// Backups, watches and follower reads see only closed timestamps, and a range closes none at or
// above a lock for its key. They get all versions at C or none, and nothing after C before them. An
// offline export applies the conditions to the locks that it finds.
//
// Recovery from a loss of quorum can lose a lock, like any other write of that range. If the anchor
// has no record yet, the resolver then aborts the whole transaction.
//
// The price is availability: if the coordinator dies, its locks stay until all listed ranges have a
// leader, instead of only the anchor range.

// stageBackoff is how long a client commits in two rounds after a node has declined to stage a
// lock. Without staging, locking the anchor range is wasted work.
const stageBackoff = time.Second

// staging is the state of a parallel commit.
type staging struct {
	open    bool // a resolver may find the transaction implicitly committed
	missing int  // listed requests that have not reported staged locks
	limit   hlc.Timestamp
	expiry  int64 // the earliest expiry of the locked keys, or 0
}

// mayStage reports whether the commit should be parallel. A retry after a timeout is not, so that
// nodes can free its keys while one of its ranges is unavailable.
func (m *commit) mayStage() bool {
	return len(m.Reads) == 0 && (len(m.parts) > 1 || m.joins) &&
		len(m.parts) <= kv.MaxStagedParts && m.Timeouts == 0 && m.core.now >= m.core.stageAfter
}

func (m *commit) stage() {
	m.staging = staging{open: true, missing: len(m.parts)}
	for _, p := range m.parts {
		p.listed = true
	}
}

// requestStaging marks the lock request of a listed part.
func (m *commit) requestStaging(p *part, r *kv.Request) {
	if !p.listed && (m.staging.missing == 0 || !canary.On(canary.TxnStagesPieces)) {
		return
	}
	r.Flags |= kv.FlagStage
	if p.from == 0 {
		r.Others = m.keys()[1:]
	}
}

// noteStaging records the response to a lock request.
func (m *commit) noteStaging(p *part, r *kv.Response, unanswered bool) {
	m.staging.expiry = kv.Earlier(m.staging.expiry, r.Expiry)
	switch {
	case !p.listed:
	case r.Code == kv.CodeOK && r.IsStaged():
		m.staging.missing--
		if p.from == 0 {
			m.staging.limit = kv.StagingLimit(r.Timestamp)
		}
	case unanswered || r.Code == kv.CodeUnknownOutcome || r.Code == kv.CodeInternal:
	case r.Code == kv.CodeOK:
		m.core.stageAfter = m.core.now + stageBackoff
		fallthrough
	default:
		m.staging.open = false
	}
}

// committedByLocks reports whether the transaction is implicitly committed.
func (m *commit) committedByLocks() bool {
	s := &m.staging
	return s.open && s.missing == 0 && !kv.Expired(s.expiry, m.at) &&
		(m.at <= s.limit || canary.On(canary.TxnStagedLate))
}

// recoverStaged decides a staged transaction from its locks, given the anchor's refusal to abort
// it.
func (c *Core) recoverStaged(a *Abandoned, staged *kv.Response) {
	id, limit := a.Identity, kv.StagingLimit(staged.Timestamp)
	keys := make([][]byte, len(staged.Rows))
	for i := range keys {
		keys[i] = staged.Rows[i].Key
	}
	var at hlc.Timestamp
	var expiry int64
	missing, aborted := len(keys), false
	answered := func(r *kv.Response) {
		if r.Code != kv.CodeOK || aborted {
			return
		}
		at, expiry = max(at, r.Timestamp), kv.Earlier(expiry, r.Expiry)
		found := r.IsStaged() || canary.On(canary.TxnRecoversPartial)
		aborted = !found || at > limit || kv.Expired(expiry, at)
		missing--
		if aborted {
			c.conclude(id, keys, kv.FlagForce, 0)
		} else if missing == 0 {
			c.conclude(id, keys, kv.FlagCommit, at)
		}
	}
	for _, key := range keys {
		query := kv.Request{Verb: kv.VerbQueryLock, Key: key, Identity: id, Timestamp: limit}
		c.queryFor(a, key, query, answered)
	}
}

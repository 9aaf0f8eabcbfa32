package ranges

import (
	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// How reads see transactions over several ranges: "Rules for reads" in txn.go.

// overtaken says whether a transaction has committed in this range above the timestamp that this
// read has fixed for itself. It may have been acknowledged before the read came.
func (rd *read) overtaken() bool {
	return rd.req.Timestamp == 0 && !rd.raised && !canary.On(canary.TxnReadNotRaised) &&
		hlc.Timestamp(rd.r.moving.resolved.Load()) > rd.ts
}

// awaitsCommits makes a read that fixes its own timestamp see every transaction that was
// acknowledged before: it waits for the locks at or below the timestamp, and is then raised above
// all that has committed here meanwhile. Once is enough: see "Rules for reads" in txn.go.
func (rd *read) awaitsCommits() bool {
	r := rd.r
	if rd.req.Timestamp != 0 || rd.raised || rd.passesLocks() {
		return false
	}
	if r.moving.locks.Load() > 0 &&
		r.latches.AwaitLocks(string(rd.req.Key), string(rd.lockedEnd()), rd.ts, rd) {
		return true
	}
	if !rd.overtaken() {
		return false
	}
	rd.raised, rd.leased, rd.word = true, false, missed
	rd.ts = hlc.Timestamp(r.moving.resolved.Load())
	rd.Run() // the lease must reach the new timestamp, to which the clock has moved already
	return true
}

// exact returns the Count of a response: kv.ExactIn, or 0 if the read cannot promise that.
//
// A lock that existed when the timestamp was fixed would break the promise: its transaction takes
// its version from the clocks of other ranges too, so it may land on either side of the timestamp,
// whenever it commits. Such a lock either still exists, or has ended at or above the timestamp.
func (rd *read) exact() uint32 {
	if rd.req.Timestamp != 0 || rd.copied || rd.req.Verb == kv.VerbGet && rd.newestWanted() {
		return 0
	}
	m, generation := &rd.r.moving, ids.Generation(rd.r.descriptor().GetGeneration())
	if m.locks.Load() > 0 || hlc.Timestamp(m.unlocked.Load()) >= rd.ts ||
		generation != rd.born {
		return 0
	}
	return kv.ExactIn(generation)
}

// passesLocks is a planted bug.
func (rd *read) passesLocks() bool {
	return canary.On(canary.TxnReadPassesLock) && rd.r.moving.locks.Load() > 0
}

// lockedEnd is the end of the span in which locks concern this read; empty: only the key does.
func (rd *read) lockedEnd() []byte {
	if rd.req.Verb.Keys() == kv.OneKey {
		return nil
	}
	return rd.spanEnd()
}

// newestWanted says whether the read is of the newest value, whatever its instant.
func (rd *read) newestWanted() bool {
	return rd.req.Timestamp == 0 && rd.req.Flags&kv.FlagInstant == 0
}

package ranges

import (
	"sync/atomic"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/latch"
	"github.com/flotilla-kv/flotilla/store/rowcache"
)

// The quiet check makes a read of many ranges strictly serializable without a bound on clock
// offsets. A round reads all of them at one timestamp T. Each request carries c <= T, a stamp that
// this node had sent before the round began. The node advances its clock to T, confirms its
// leadership, and reports that the keys are quiet if:
//
//  1. it has served them since c, with no election or merge in between;
//  2. they have no write or lock in flight, at any timestamp;
//  3. their newest version or tombstone is at or below c, and so is the GC threshold, below which a
//     tombstone may be gone;
//  4. none of their values has expired between c and the node's clock;
//  5. no lock on them was released after c.
//
// If all responses are quiet, the round is linearized when it began. Let every write take effect
// when it takes its timestamp, and every transaction at some moment at which it has all its locks.
// That is a valid order, because no read passes a write or a lock that precedes it. By rule 1, only
// this node's clock has stamped writes to the keys since c. By rules 2 and 3, each write took a
// timestamp at or below c, and so took it before c was sent. By rules 2 and 5, each transaction had
// released its locks by then. By rule 4, so had each expiry happened. The keys thus had the same
// state from c until the request arrived, and since T >= c, a read at T returns that state. The
// beginning of the round lies in that interval on every node.
//
// Rule 3 does not imply rule 5. A transaction may lock a key here before c, and get its last lock
// after the round has begun, from a slow clock. It then commits at or below c.
//
// Range deletions and ingests write a version for each key that they change, so the rules cover
// them. Followers are never quiet, because they do not know the writes in flight.
//
// A dormant replica is quiet if it was unloaded before c, and its mark is confirmed at a timestamp
// from after the request's arrival. The range then had no leader in between, and so no write or
// lock. It serves nothing from its first expiry on.
//
// A hold (txn_hold.go) whose keys have been stable since c proves rules 2, 3 and 5 at once.
//
// Nothing can hold back an expiry, so a client that would otherwise never finish waives rule 4
// (kv.FlagIgnoreExpiry). The expiries after c are then ordered by T alone.

// afterAllStamps returns a timestamp above every stamp that this node has sent so far. An event
// that precedes the call therefore precedes any stamp at or above the result.
func (t *Table) afterAllStamps() hlc.Timestamp {
	if now, err := t.cfg.Clock.Now(); err == nil {
		return now
	}
	return t.cfg.Clock.Peek() + 1
}

// highWater is a timestamp that only rises. It is safe for concurrent use.
type highWater struct{ atomic.Uint64 }

func (w *highWater) raise(ts hlc.Timestamp) {
	for old := w.Load(); old < uint64(ts) && !w.CompareAndSwap(old, uint64(ts)); {
		old = w.Load()
	}
}

func (w *highWater) above(ts hlc.Timestamp) bool { return w.Load() > uint64(ts) }

// quietSince returns a request's c, or 0 if it asks for no check.
func quietSince(req *kv.Request) hlc.Timestamp { return min(req.Since, req.Timestamp) }

// beginServing restarts rule 1. It must precede the publication of the state with the new keys.
func (r *Replica) beginServing() { r.inFlight.serving.raise(r.table.afterAllStamps()) }

// unloadedAt returns an upper bound on when the replica was last unloaded in this incarnation. It
// is kept in a stripe, so that a dormant replica needs no memory for it.
func (r *Replica) unloadedAt() *highWater {
	return &r.table.stripes.of(rowcache.Hash(r.id, nil)).unlocked
}

// servedSince is rule 1.
func (r *Replica) servedSince(c hlc.Timestamp) bool {
	switch {
	case canary.On(canary.QuietIgnoresLeader):
		return true
	case r.sleeper.mark != nil:
		return !r.table.dormancy.started.above(c) && !r.unloadedAt().above(c)
	}
	return !r.inFlight.serving.above(c)
}

// isIdle is rule 2 for one key. It must run on the Raft worker.
func (r *Replica) isIdle(key []byte) bool {
	write, lock := r.latches.InFlight(latch.Span{Start: string(key)})
	return (!write || canary.On(canary.QuietIgnoresWrites)) &&
		(!lock || canary.On(canary.QuietIgnoresLocks))
}

// expiredSince is rule 4 for one expiry, which may be 0.
func (t *Table) expiredSince(req *kv.Request, expiry int64) bool {
	if expiry == 0 || kv.Expired(expiry, quietSince(req)) || ignoresExpiry(req) {
		return false
	}
	now, err := t.currentTime()
	return err != nil || kv.Expired(expiry, now)
}

func ignoresExpiry(req *kv.Request) bool {
	return quietSince(req) != 0 &&
		(req.Flags&kv.FlagIgnoreExpiry != 0 || canary.On(canary.QuietIgnoresExpiry))
}

// unlockedSince is rule 5, which must follow rule 2. It may err towards true.
func (r *Replica) unlockedSince(keys kv.Check, c hlc.Timestamp) bool {
	if hlc.Timestamp(r.inFlight.unlocked.Load()) <= c || canary.On(canary.QuietIgnoresUnlock) {
		return false
	}
	return len(keys.End) > 0 || r.table.stripes.of(hashOf(r, keys.Key)).unlocked.above(c)
}

// checksQuiet reports whether the read is a get that asks for the check.
func (rd *read) checksQuiet() bool {
	return rd.req.Verb == kv.VerbGet && quietSince(rd.req) != 0
}

// releasesHold reports whether the read is a get of a held round.
func (rd *read) releasesHold() bool { return rd.req.Ticket != 0 && rd.checksQuiet() }

// isQuiet completes the check of a get that has found a version, or none.
func (rd *read) isQuiet(version hlc.Timestamp, expiry int64) bool {
	r, c := rd.r, quietSince(rd.req)
	if !rd.checksQuiet() || !r.servedSince(c) || r.table.expiredSince(rd.req, expiry) {
		return false
	}
	if rd.held {
		return true
	}
	unchanged := max(version, rd.newer, r.state.Load().threshold) <= c
	return rd.idle && (unchanged || canary.On(canary.QuietIgnoresVersions)) &&
		!r.unlockedSince(kv.Check{Key: rd.req.Key}, c)
}

// A refresh with a stamp validates from c on, which gives rules 2 to 4.

// mayBeProven reports whether rule 1 holds, and quiet reads would pass the refresh. A proof waits
// for no latch, so there is none during a split: another node may already serve the right half.
func (f *refresh) mayBeProven() bool {
	c := quietSince(f.req)
	return c != 0 && c <= f.req.TxnReadTimestamp() && f.r.servedSince(c) &&
		f.r.inFlight.splits.Load() == 0
}

// isProvenQuiet reports whether the leader's memory shows rules 2 to 5 for all of the refresh's
// reads, and sets f.held. It must run in a task, where the expiry index is complete.
func (f *refresh) isProvenQuiet(s *state) bool {
	r, c := f.r, quietSince(f.req)
	f.held = f.req.Ticket != 0
	for i := 0; f.held && i < len(f.reads); i++ {
		f.held = r.isHeld(f.req.Ticket, f.reads[i], c)
	}
	if !f.held && (r.inFlight.writes.Load() > 0 || r.inFlight.finished.above(c)) {
		return false
	}
	if !s.mayExpire() || ignoresExpiry(f.req) {
		return true
	}
	x := r.maint.expiry
	now, err := r.table.currentTime()
	return err == nil && x != nil && x.bounds == s.bounds && !x.sweeping && !kv.Expired(x.next, now)
}

// isQuiet completes the check of a refresh that has succeeded.
func (f *refresh) isQuiet() bool {
	c := quietSince(f.req)
	for i := 0; !f.held && !f.proven && i < len(f.reads); i++ {
		if f.r.unlockedSince(f.reads[i], c) {
			return false
		}
	}
	return c != 0 && f.r.servedSince(c)
}

// submitQuietScan runs a scan with a stamp as an ordinary scan and a refresh. The data at T never
// changes, so their order does not matter, and a hold ends before the rows are read.
func (t *Table) submitQuietScan(req *kv.Request, done func(*kv.Response)) {
	scan := *req
	scan.Since = 0
	check := checkOf(req, kv.Check{Key: req.Key, End: req.End})
	var page, checked *kv.Response
	var finished atomic.Int32
	finish := func() {
		if finished.Add(1) < 2 {
			return
		}
		if page.Code == kv.CodeOK {
			if page.Quiet = checked.Quiet; page.Descriptors == nil {
				page.Descriptors = checked.Descriptors
			}
		}
		done(page)
	}
	submitCheck := func() { t.Submit(check, func(resp *kv.Response) { checked = resp; finish() }) }
	pageOnly := req.Flags&kv.FlagCheckPage != 0
	if !pageOnly {
		submitCheck()
	}
	t.Submit(&scan, func(resp *kv.Response) {
		page = resp
		switch {
		case !pageOnly:
		case resp.Code != kv.CodeOK:
			done(resp)
			return
		default:
			if resp.More && req.Flags&kv.FlagReverse != 0 {
				check.Key = resp.ResumeKey
			} else if resp.More {
				check.End = resp.ResumeKey
			}
			t.cfg.Execute(submitCheck) // this callback must not block
		}
		finish()
	})
}

// checkOf returns the refresh that checks keys for a request with a stamp.
func checkOf(req *kv.Request, first kv.Check) *kv.Request {
	return &kv.Request{
		Verb: kv.VerbRefresh, Key: first.Key, End: first.End, Ticket: req.Ticket,
		Timestamp: req.Timestamp, ExpectedVersion: req.Timestamp, Since: req.Since,
		Flags: req.Flags & kv.FlagIgnoreExpiry,
	}
}

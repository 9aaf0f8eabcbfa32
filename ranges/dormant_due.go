package ranges

import (
	"math"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/multiraft"
)

// A mark says when its range has garbage to collect, and when its next key expires. Every voter
// loads the range by then, so neither depends on one node. The new leader acts at once: if it
// waited for a GC window like any other, it would be asleep again by then.
//
// A range with estimated statistics is due like one with garbage, and is recounted then.

const (
	// expiryLead is how early a range is loaded for an expiry: a maintenance step and an election.
	expiryLead = 2 * time.Second
	// minExpirySleep keeps a range loaded if its next expiry is closer than this.
	minExpirySleep = time.Minute
	// A step loads due ranges of about sparseBytes, of which each counts as at least minDueBytes.
	minDueBytes = 32 << 10
	// earlyScanEvery is how often a node that needs space looks for marks with garbage.
	earlyScanEvery = 15 * time.Second
)

// gcDelay returns how long after a write its garbage can certainly be collected.
func gcDelay(window time.Duration) int64 { return (window / gcSteps * gcDelaySteps).Milliseconds() }

// dueTimes returns the due times for a leader's mark. ok is false if the range has work to do too
// soon to sleep. It must run on the Raft worker.
func (r *Replica) dueTimes(s *state) (due multiraft.Sleep, ok bool) {
	if canary.On(canary.DueTimeLost) {
		return due, true
	}
	cfg := &r.table.cfg
	wall := cfg.Physical.Wall()
	if s.mayExpire() {
		x, soon := r.maint.expiry, min(minExpirySleep, cfg.GCWindow)+expiryLead
		if x == nil || x.sweeping || x.next != 0 && x.next-wall < soon.Milliseconds() {
			return due, false
		}
		due.ExpiryDue = x.next
	}
	if !s.data.Stats.MayHaveGarbage() {
		return due, true
	}
	if r.collectIfDue(s); r.maint.gcEligible {
		return due, false
	}
	due.GCDue = wall + gcDelay(r.gcWindow(s))
	if earlier := r.sleeper.gcDue.Load(); earlier != 0 {
		due.GCDue = min(due.GCDue, earlier)
	}
	return due, true
}

// collectIfDue starts the work of a leader whose garbage is due. It must run on the Raft worker.
func (r *Replica) collectIfDue(s *state) {
	if due := r.sleeper.gcDue.Load(); due == 0 || due > r.table.cfg.Physical.Wall() {
		return
	}
	if r.sleeper.gcDue.Store(0); s.data.Stats.MayHaveGarbage() {
		r.maint.gcEligible = true
		r.revisit()
		r.recount()
	}
}

// earlyGC holds the marks with garbage that a disk or a quota needs removed before its due time. It
// is owned by MaintainDormancy.
type earlyGC struct {
	list   []*dormant.Entry // roughly oldest first
	scanAt time.Duration
}

// wakeDue loads the ranges that are due, within the budget of one step.
func (t *Table) wakeDue() {
	marks, wall := t.dormancy.marks, t.cfg.Physical.Wall()
	if marks.Len() == 0 {
		return
	}
	budget := sparseBytes * t.cfg.scanScale()
	limit := int(budget / minDueBytes)
	wake := func(e *dormant.Entry, collect bool) bool {
		if budget <= 0 || !t.hasRoomToWake() {
			return false
		}
		if marks.Has(e) && marks.MayElect(e) {
			c := e.Mark.Decode()
			budget -= max(c.Stats.GetLiveBytes(), minDueBytes)
			if r := t.replica(c.Range); r != nil && collect {
				r.collectSoon()
			}
		}
		return true
	}
	for _, e := range marks.Due(dormant.DueExpiry, wall+expiryLead.Milliseconds(), limit) {
		wake(e, false)
	}
	early := &t.dormancy.early
	t.findEarlyGC()
	for len(early.list) > 0 && isRipe(early.list[0], wall) && wake(early.list[0], true) {
		early.list[0], early.list = nil, early.list[1:]
	}
	for _, e := range marks.Due(dormant.DueGC, min(wall, t.heldAfter()), limit) {
		wake(e, false)
	}
}

// heldAfter returns the due time after which a backup that is behind holds all garbage.
func (t *Table) heldAfter() int64 {
	if hold := t.ProtectedForBackups(); hold != 0 {
		return hold.Wall() + gcDelay(t.cfg.GCWindow)
	}
	return math.MaxInt64
}

// collectSoon makes a replica that has been loaded collect its garbage as soon as it leads.
func (r *Replica) collectSoon() {
	r.sleeper.gcDue.Store(1)
	r.onWorker(func() {
		if s := r.state.Load(); s.leads() {
			r.collectIfDue(s)
		}
	})
}

// isRipe reports whether all of a mark's garbage is older than the short GC window.
func isRipe(e *dormant.Entry, wall int64) bool {
	return e.Mark.Header().Newest.Wall()+gcDelay(fullGCWindow) <= wall
}

// findEarlyGC refills the list from time to time, while a disk or a quota needs space.
func (t *Table) findEarlyGC() {
	early, now := &t.dormancy.early, t.cfg.Physical.Monotonic()
	if len(early.list) > 0 || now < early.scanAt ||
		!t.host.AnyFull() && t.full.Load() == nil && t.shortHistory.Load() == nil {
		return
	}
	early.scanAt = now + earlyScanEvery
	heldAfter := t.heldAfter()
	all, view := t.dormancy.marks.Due(dormant.DueGC, math.MaxInt64, -1), &Replica{table: t}
	early.list = slices.DeleteFunc(all, func(e *dormant.Entry) bool {
		h := e.Mark.Header()
		if h.GCDue > h.Newest.Wall()+2*gcDelay(fullGCWindow) {
			return !view.needsSpace(stateOfMark(e.Mark.Decode()))
		}
		// Its due time is early already. A backup may postpone that, but not on a full disk.
		return h.GCDue <= heldAfter || !view.diskNearlyFull(stateOfMark(e.Mark.Decode()))
	})
}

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
//
// Flags change only at a restart, and marks outlive that. Package dormant therefore applies this
// node's GC window and range size to them. After a change to a longer window, a range is loaded
// once too early, and sleeps again with a later due time.

const (
	// expiryLead is how early a range is loaded for an expiry: a maintenance step and an election.
	expiryLead = 2 * time.Second
	// minExpirySleep keeps a range loaded if its next expiry is closer than this. Such a range is
	// in use, and each new leader would read all of it to rebuild its expiryIndex.
	minExpirySleep = time.Minute
	// From this Table.overflow of any voter on, such a range sleeps anyway, or a table with a TTL
	// would fill the memory. Its deletions then wait for their turn in wakeDue. Reads need none.
	expiryOverflow = 0.5
	// For each kind of work, a step loads due ranges of about sparseBytes, of which each counts as
	// at least minDueBytes.
	minDueBytes = 32 << 10
	// earlyScanEvery is how often a node that needs space looks for marks with garbage.
	earlyScanEvery = 15 * time.Second
)

// gcDelay returns how long after a write its garbage can certainly be collected.
func gcDelay(window time.Duration) int64 { return (window / gcSteps * gcDelaySteps).Milliseconds() }

// dueTimes returns the due times for a leader's mark. ok is false if the range has work to do too
// soon to sleep. It must run on the Raft worker.
func (r *Replica) dueTimes(s *state, need urgency) (due multiraft.Sleep, ok bool) {
	if canary.On(canary.DueTimeLost) {
		return due, true
	}
	cfg := &r.table.cfg
	wall := cfg.Physical.Wall()
	if s.mayExpire() {
		x, soon := r.maint.expiry, min(minExpirySleep, cfg.GCWindow)+expiryLead
		if need == shortOfMemory {
			soon = time.Millisecond
		}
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
	delay := gcDelay(r.gcWindow(s))
	due.GCDue = wall + delay
	// A loaded leader collects so much garbage as soon as it can. If the last pass came too early
	// for some of it, that must not wait for another whole window.
	all := r.sleeper.sleptAt.Wall() + delay
	if all > wall && s.data.Stats.GarbageBytes >= r.table.gcTrigger {
		due.GCDue = all
	}
	if earlier := r.sleeper.gcDue.Load(); earlier != 0 {
		due.GCDue = min(due.GCDue, earlier)
	}
	if held := r.sleeper.heldDue; held != 0 {
		due.GCDue = min(due.GCDue, held)
	}
	return due, true
}

// collectIfDue starts the work of a leader whose garbage is due. It must run on the Raft worker.
func (r *Replica) collectIfDue(s *state) {
	if due := r.sleeper.gcDue.Load(); due == 0 || due > r.table.cfg.Physical.Wall() {
		return
	}
	if r.clearGCDue(); s.data.Stats.MayHaveGarbage() {
		r.maint.gcEligible = true
		r.revisit()
		r.recount()
	}
}

// clearGCDue runs on the Raft worker when garbage gets its pass. If a backup holds that garbage,
// the next mark keeps its due time, unless there is a pass after the backup has released it. A new
// time would make it wait for a later checkpoint.
func (r *Replica) clearGCDue() {
	z, heldAfter := &r.sleeper, r.table.heldAfter()
	if z.heldDue <= heldAfter {
		z.heldDue = 0
	}
	if due := z.gcDue.Swap(0); due > heldAfter && z.heldDue == 0 {
		z.heldDue = due
	}
}

// earlyGC holds the marks with garbage that a disk or a quota needs removed before its due time. It
// is owned by MaintainDormancy.
type earlyGC struct {
	list   []*dormant.Entry // roughly oldest first
	scanAt time.Duration
}

// dueBudget limits the loads of one step for one kind of work. Each kind has its own, so that a
// backlog of one cannot starve another.
type dueBudget struct {
	t     *Table
	bytes int64
	loads int
}

func (t *Table) newDueBudget() *dueBudget {
	b := &dueBudget{t: t, bytes: sparseBytes * t.cfg.scanScale(), loads: dormant.SlowLoads}
	if t.isNearLimit() {
		b.loads = int(b.bytes / minDueBytes)
	}
	return b
}

// wake loads a range that is still dormant and can elect a leader. It returns false, and does
// nothing, if the budget is spent.
func (b *dueBudget) wake(e *dormant.Entry) bool {
	if b.bytes <= 0 || b.loads <= 0 || !b.t.mayWakeInBackground() {
		return false
	}
	if marks := b.t.dormancy.marks; marks.Has(e) && marks.MayElect(e) {
		b.bytes -= max(e.Mark.Decode().Stats.GetLiveBytes(), minDueBytes)
		b.loads--
		b.t.wake(e)
	}
	return true
}

// wakeDue loads the ranges that are due. The kinds of work also share the elections, so they take
// turns to go first.
func (t *Table) wakeDue() {
	if t.dormancy.marks.Len() == 0 {
		return
	}
	wall := t.cfg.Physical.Wall()
	kinds := [...]func(*dueBudget, int64){t.wakeForExpiry, t.wakeForGC, t.wakeForSplit}
	for i := range kinds {
		kinds[(int(t.dormancy.step.Load())+i)%len(kinds)](t.newDueBudget(), wall)
	}
}

func (t *Table) wakeForExpiry(b *dueBudget, wall int64) {
	by := wall + expiryLead.Milliseconds()
	for _, e := range t.dormancy.marks.Due(dormant.DueExpiry, by, b.loads) {
		b.wake(e)
	}
}

func (t *Table) wakeForSplit(b *dueBudget, wall int64) {
	for _, e := range t.dormancy.marks.Due(dormant.DueSplit, wall, b.loads) {
		b.wake(e)
	}
}

func (t *Table) wakeForGC(b *dueBudget, wall int64) {
	marks, early := t.dormancy.marks, &t.dormancy.early
	t.findEarlyGC()
	for len(early.list) > 0 && isRipe(early.list[0], wall) && b.wake(early.list[0]) {
		early.list[0], early.list = nil, early.list[1:]
	}
	for _, e := range marks.Due(dormant.DueGC, min(wall, t.heldAfter()), b.loads) {
		if t.isHeldByScan(e) {
			marks.PostponeGC(e, wall+min(t.cfg.GCWindow/gcSteps, fullGCWindow).Milliseconds())
		} else if !b.wake(e) {
			return
		}
	}
}

// isHeldByScan reports whether a scan needs even the oldest garbage of a mark, or may need it,
// shortly after a restart. A leader would collect nothing, and then sleep for another GC window.
func (t *Table) isHeldByScan(e *dormant.Entry) bool {
	c := e.Mark.Decode()
	view, s := &Replica{table: t}, stateOfMark(c)
	hold, delay := view.protected(s), gcDelay(view.gcWindow(s))
	return hold != 0 && hold.Wall()+delay <= c.GCDueWith(delay) && !view.diskNearlyFull(s)
}

// heldAfter returns the due time after which a backup that is behind holds all garbage.
func (t *Table) heldAfter() int64 {
	if hold := t.ProtectedForBackups(); hold != 0 {
		return hold.Wall() + gcDelay(t.cfg.GCWindow)
	}
	return math.MaxInt64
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
		due := h.GCDueWith(gcDelay(t.cfg.GCWindow))
		if due > h.Newest.Wall()+2*gcDelay(fullGCWindow) {
			return !view.needsSpace(stateOfMark(e.Mark.Decode()))
		}
		// Its due time is early already. A backup may postpone that, but not on a full disk.
		return due <= heldAfter || !view.diskNearlyFull(stateOfMark(e.Mark.Decode()))
	})
}

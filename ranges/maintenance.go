package ranges

import (
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// dirtySet holds the ranges that maintenance must visit. A range is dirty only if something
// changed, so idle ranges cost nothing.
type dirtySet struct {
	mu      sync.Mutex
	set     map[ids.RangeID]struct{}
	tracked []*Replica // ranges whose load is tracked; see load.go

	loadSplits, merges atomic.Uint64
	freezes            freezes
}

func (t *Table) revisit(id ids.RangeID) {
	t.dirty.mu.Lock()
	defer t.dirty.mu.Unlock()
	if t.dirty.set == nil {
		t.dirty.set = make(map[ids.RangeID]struct{})
	}
	t.dirty.set[id] = struct{}{}
}

// Maintain runs one step of periodic work: deferred size splits, load sampling and load splits,
// garbage collection, recounts and stuck changes. It is called about once a second, from one
// goroutine at a time. Its cost is proportional to the number of changed ranges.
func (t *Table) Maintain() {
	t.sampleLoads()
	t.checkNext()
	t.markGCEligible()
	t.startRecounts()
	t.gaps.Expire(t.cfg.Physical.Monotonic())
	t.splitBudget.refill(splitBytes * t.cfg.scanScale())
	t.dirty.mu.Lock()
	set := t.dirty.set
	t.dirty.set = nil
	t.dirty.mu.Unlock()
	list := make([]ids.RangeID, 0, len(set))
	for id := range set {
		list = append(list, id)
	}
	slices.Sort(list)
	for _, id := range list {
		r := t.loaded(id)
		if r == nil {
			continue
		}
		if err := r.enqueue(multiraft.TaskFunc(r.maintain), 0); err != nil {
			t.revisit(id)
		}
	}
	t.checkIdleRanges()
	t.MaintainDormancy()
}

// scanBudget limits the average number of bytes that one kind of background scan reads per
// maintenance step. A scan may overdraw the budget, which delays the following ones. It is safe for
// concurrent use.
type scanBudget struct{ left atomic.Int64 }

// refill adds the bytes for one step. Unused bytes are not carried over.
func (b *scanBudget) refill(bytes int64) { b.left.Add(min(bytes, bytes-b.left.Load())) }

func (b *scanBudget) available() bool { return b.left.Load() > 0 }

func (b *scanBudget) spend(bytes int64) { b.left.Add(-bytes) }

// maintenanceState is a leader's state for periodic work. It is owned by the Raft worker.
type maintenanceState struct {
	queued     bool // in the table's dirty set
	idleQueued bool // queued for forgetIfIdle
	unchecked  bool // queued for a consistency check
	// in the table's recountQueue, or being recounted
	recountQueued bool
	recounting    bool
	// Log index of the last statistics correction. Mismatches found before it are ignored.
	corrected    ids.Index
	noSplit      int64 // skip the split key search until the range exceeds this size; 0 if unset
	collected    hlc.Timestamp
	gc           *gcPass
	gcQueued     [gcKinds]bool // in each list of the table's gcQueue
	gcEligible   bool          // collect the range's old garbage now, even if there is very little
	uncompacted  bool          // a keyspace that has not been compacted since the last GC pass
	heldUntil    time.Duration // when a keyspace stops waiting for a hold to advance, or 0
	writes       uint64        // the write counter at the last idle check
	since        time.Duration // when this leadership began
	silentChecks int           // remaining checks for unresponsive replicas; see report.go
	// when this range was latched for a merge that was later aborted, or 0
	frozen  time.Duration
	closed  time.Duration // when closePresent last proposed an entry, or 0
	expiry  *expiryIndex  // nil if no version has an expiry
	loading ids.Term      // the term in which locks are being loaded, or 0
}

// lead resets the state for a new leadership. The previous leader's GC progress is unknown, so the
// first pass visits everything.
func (u *maintenanceState) lead(now time.Duration) {
	u.follow()
	u.since, u.silentChecks = now, maxSilentChecks
}

// young reports whether this leadership is too new for all replicas to have responded.
func (u *maintenanceState) young(now time.Duration) bool { return now-u.since < peerGracePeriod }

// follow resets the state, except for the flags that mirror the table's queues.
func (u *maintenanceState) follow() {
	*u = maintenanceState{
		gcQueued: u.gcQueued, recountQueued: u.recountQueued, recounting: u.recounting,
	}
}

// revisit marks the range as dirty. It must run on the Raft worker.
func (r *Replica) revisit() {
	if !r.maint.queued {
		r.maint.queued = true
		r.table.revisit(r.id)
	}
}

// leaderApplied schedules any follow-up work after a leader has applied entries or become ready. It
// runs on the Raft worker.
func (r *Replica) leaderApplied(old *state, structural bool) {
	s := r.state.Load()
	if !s.leads() {
		return
	}
	structural = structural || !old.lead.ready
	if !old.lead.ready {
		r.startTracking(0) // the load is unknown until this leader has measured it
		r.indexExpiries(s, nil)
		r.collectIfDue(s)
	}
	if structural {
		r.sendReport()
	}
	if len(s.conf.GetVotersOutgoing()) > 0 {
		// Raft refuses to leave a joint configuration until the entries committed with the last
		// change are applied, so retry after each apply.
		r.leaveJoint()
	}
	if r.maint.silentChecks > 0 {
		r.revisit()
	}
	r.queueForGC(s)
	r.queueRecount(s)
	r.queueIdleCheck()
	if old.data != s.data {
		r.queueCheck()
	}
	if r.wantsSplit(s) || r.wantsCollection(s) || s.desc.HasLearner() && structural ||
		old.data != s.data && (r.reportIsStale(s) || r.isKeyspace()) { // it may have been removed
		r.revisit()
	}
}

// maintain runs one maintenance step for a range, on its Raft worker.
func (r *Replica) maintain() {
	r.maint.queued = false
	r.advanceMerge()
	r.becomeReady()
	s := r.state.Load()
	if !s.leads() {
		return
	}
	if s.desc.IsJoint() {
		r.leaveJoint()
		r.revisit()
	}
	if s.desc.HasLearner() {
		if !r.sameCaughtUp(r.peerStatus().caughtUp) {
			r.sendReport()
		}
		r.revisit()
	}
	if r.reportIsStale(s) || r.loadIsStale() {
		r.sendReport()
	}
	r.reportSilence()
	if r.changes != nil {
		r.closeUnwatched()
	}
	r.maintainRemoved(s)
	if r.wantsSplit(s) && r.change == nil {
		r.splitBySize(s)
	}
	if r.wantsCollection(s) {
		r.collect(s)
		r.revisit()
	}
}

func (r *Replica) wantsSplit(s *state) bool {
	return (r.id != 1 || r.holdsSessionsToo(s)) && !r.isKeyspace() &&
		s.size() > r.table.cfg.RangeSize && s.size() > r.maint.noSplit
}

const (
	// splitBytes is the average size of the ranges that a node splits by size per maintenance step.
	splitBytes = 16 << 20
	// A range that exceeds RangeSize by 1/overdueShare is split regardless of that budget.
	overdueShare = 4
)

// splitBySize starts a split if the node's budget allows it, and otherwise retries in the next
// step. A split blocks the range's writes while it reads the right half. Ranges under a uniform
// load reach the limit together, and without the budget they would all block at once.
func (r *Replica) splitBySize(s *state) {
	t := r.table
	if s.desc.IsJoint() || s.desc.GetMerge() != nil || len(r.txns.awaited) > 0 {
		r.revisit() // the split would be refused, so it must not use the budget
		return
	}
	if overdue := s.size()-t.cfg.RangeSize >= t.cfg.RangeSize/overdueShare; !overdue {
		if !t.splitBudget.available() {
			r.revisit()
			return
		}
		t.splitBudget.spend(s.size())
	}
	r.startSplit(nil, 0, 0, r.sizeSplitEnded(s.size()))
}

// sizeSplitEnded returns the callback for a size split. If no split key exists, as with one huge
// key, the search is not repeated until the range has grown by 10%.
func (r *Replica) sizeSplitEnded(size int64) func(_, _ *metapb.RangeDescriptor, err error) {
	return func(_, _ *metapb.RangeDescriptor, err error) {
		if err == nil {
			return
		}
		if errors.Is(err, ErrNoSplitKey) {
			r.maint.noSplit = size + size/10
		} else {
			r.table.revisit(r.id)
		}
		r.table.cfg.Logger.Debug("cannot split an oversized range", "range", r.id, "error", err)
	}
}

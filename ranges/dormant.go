package ranges

import (
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/roundtrip"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Dormant replicas. A node with more than Config.MaxLoaded replicas in memory lets the least
// recently used ranges sleep, and keeps only their marks. Below that limit nothing here takes
// effect. multiraft/sleep.go has the argument for Raft and leases, and package dormant that for
// reads. These files have the rest:
//
//	dormant.go           loading, and the requests that wait for the election
//	dormant_campaign.go  which voter campaigns
//	dormant_unload.go    which ranges may sleep, and why nothing is lost
//	dormant_limit.go     which ranges do sleep
//	dormant_due.go       garbage collection, expiry and splits
//	dormant_read.go      reads that load nothing
//	dormant_watch.go     watches that load nothing
//	dormant_report.go    descriptions that load nothing
//
// A range has either a Replica in the table or a mark, and Table.mu makes the exchange atomic.
// Table.replica and Table.find load a dormant replica, so that a caller that knows nothing of marks
// costs time and not data. Table.loaded and Table.peek do not. Code that holds Table.mu cannot
// load, and must treat a mark as a replica that is in its way.

// electionWait is how long requests wait for a loaded replica to learn of a leader. After that they
// are redirected like those for any range without one.
const electionWait = time.Second

// maxWaking limits the replicas that wait for their election, on a short link. Further requests for
// dormant ranges are refused, and background work stops at half of that. Without it, a node that
// falls behind would load ever more, until all its elections timed out and were repeated.
const maxWaking = 512

// maxElectionTime is how long a replica counts toward maxWaking, so that ranges which cannot elect
// a leader do not block the others.
const maxElectionTime = 10 * time.Second

// Elections can also succeed while a slow follower keeps their ranges from sleeping again. A node
// that exceeds its limit by half, and by at least minOverflow, therefore loads only throttledLoads
// replicas per maintenance step for requests. That is not zero, because the cause may last.
const (
	minOverflow    = 4096
	throttledLoads = dormant.SlowLoads
)

// dormancy is a node's state for dormant replicas.
type dormancy struct {
	marks *dormant.Set
	step  atomic.Uint32 // counts the calls of MaintainDormancy; it is the clock of Replica.touch

	started highWater // a timestamp from when the node found its marks; see read_quiet.go

	loads, unloads, reads atomic.Uint64
	electing              atomic.Int64 // the replicas with sleeper.electing
	throttled             atomic.Int64 // this step's requests, if the node is far above its limit
	crowded               atomic.Bool  // !isNearLimit as of this step, for callers that hold locks

	mu     sync.Mutex
	waking []waking // in the order of loading

	// Owned by MaintainDormancy.
	slow  []waking // those that are still electing after electionWait
	limit limiter
	early earlyGC
}

type waking struct {
	r     *Replica
	since time.Duration
}

// sleeper is a replica's state for sleeping and waking.
type sleeper struct {
	usedAt atomic.Uint32 // dormancy.step
	gcDue  atomic.Int64  // when its oldest garbage can be collected, in Unix milliseconds, or 0
	// The Newest and Index of the mark from which it was loaded, or 0. They are immutable.
	sleptAt    hlc.Timestamp
	sleptIndex ids.Index
	heldDue    int64 // see clearGCDue
	// mark is set in a view: a stand-in for a dormant replica, which has no group and serves one
	// read. It is immutable.
	mark *dormant.Entry

	// A replica that has been loaded is both until it knows a leader. electionWait ends the first,
	// and maxElectionTime the second.
	waking, electing atomic.Bool

	mu   sync.Mutex
	held []func()
}

func (t *Table) openMarks() {
	t.dormancy.marks = dormant.NewSet(dormant.Config{
		Self: t.cfg.Node, Incarnation: t.cfg.Store.Identity().Record().Incarnation,
		Clock: t.cfg.Clock, Compare: t.cfg.CompareMarks,
		GCDelay: gcDelay(t.cfg.GCWindow), RangeSize: t.cfg.RangeSize,
		Live: t.isLiveVoter,
		// Without support, nodes that share only dormant ranges would take each other for dead.
		Want: func(n ids.NodeID, delta int) { t.host.WantSupport(n, delta) },
	})
}

// isLiveVoter reports whether a node counts toward the quorum of a dormant range. A node that
// starts during an outage never sees its peers fail. Without room it must not presume them alive,
// or it would load replicas without end, none of which can sleep again.
func (t *Table) isLiveVoter(n ids.NodeID) bool {
	if t.dormancy.crowded.Load() {
		return t.host.IsPresent(n)
	}
	return t.host.IsLive(n)
}

// startMarks adds the marks that Start has found, after the other replicas.
func (t *Table) startMarks(marks []dormant.Mark, loaded []*Replica) error {
	t.dormancy.started.raise(t.cfg.Clock.Peek() + 1)
	if a, b := t.dormancy.marks.Fill(marks); a != 0 {
		return fmt.Errorf("load %v: its span overlaps that of %v", b, a)
	}
	for _, r := range loaded {
		d := r.descriptor()
		for _, e := range t.dormancy.marks.Within(d.GetStart(), d.GetEnd(), 1) {
			return fmt.Errorf("load %v: its span overlaps that of %v", r.id, e.Mark.Header().Range)
		}
	}
	return nil
}

// touch records a use of the replica. It is safe for concurrent use.
func (r *Replica) touch() {
	if step := r.table.dormancy.step.Load(); r.sleeper.usedAt.Load() != step {
		r.sleeper.usedAt.Store(step)
	}
}

// loaded returns the replica of a range only if it is in memory.
func (t *Table) loaded(id ids.RangeID) *Replica {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.mu.byID[id]
}

// peekID returns the replica of a range, or else its mark, or neither.
func (t *Table) peekID(id ids.RangeID) (*Replica, *dormant.Entry) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	if r := t.mu.byID[id]; r != nil {
		return r, nil
	}
	return nil, t.dormancy.marks.Get(id)
}

// loadByID returns the replica of a range, or nil. It loads a dormant one, which campaigns at once
// or after an election timeout. Only a disk error makes it return nil for a dormant replica.
func (t *Table) loadByID(id ids.RangeID, campaign bool) *Replica {
	for {
		r, e := t.peekID(id)
		if e == nil {
			return r
		}
		if err := t.loadMark(e, campaign); err != nil {
			t.cfg.Logger.Error("cannot load a dormant replica", "range", id, "error", err)
			return nil
		}
	}
}

// loadWithin loads the dormant replicas that overlap a span. Those that are obsolete find out when
// they campaign.
func (t *Table) loadWithin(start, end []byte) {
	if canary.On(canary.SnapshotIgnoresMark) {
		return
	}
	for _, e := range t.dormancy.marks.Within(start, end, -1) {
		t.replica(e.Mark.Header().Range)
	}
}

// loadMark replaces a mark with its replica, unless another goroutine has done so.
func (t *Table) loadMark(e *dormant.Entry, campaign bool) error {
	// The records do not change while the mark is in the set, and Remove checks that it still is.
	h := e.Mark.Header()
	rs, err := t.cfg.Store.State().Replica(h.Range)
	if err == nil && rs == nil {
		err = ErrNoReplica
	}
	if err != nil {
		if !t.dormancy.marks.Has(e) {
			return nil
		}
		return err
	}
	r := t.fromStore(h.Range, rs)
	r.sleeper.waking.Store(true)
	r.sleeper.electing.Store(true)
	r.sleeper.gcDue.Store(h.GCDueWith(gcDelay(r.gcWindow(r.state.Load()))))
	r.sleeper.sleptAt, r.sleeper.sleptIndex = h.Newest, h.Index
	config := r.groupConfig(campaign)
	config.Dormant = true

	t.mu.Lock()
	notify, ok := t.dormancy.marks.Remove(e)
	if !ok {
		t.mu.Unlock()
		return nil
	}
	t.mu.byID[r.id] = r
	t.mu.spans.set(r)
	t.dormancy.electing.Add(1)
	// Add the group under the lock, because any goroutine that finds the replica in the table may
	// remove its group. It fails only if the host is stopping.
	if g, err := t.host.AddGroup(config); err == nil {
		r.raft.Store(g)
	}
	t.mu.Unlock()

	notify()
	z := &t.dormancy
	z.loads.Add(1)
	z.limit.noteLoad(h, t.cfg.Physical.Wall())
	z.mu.Lock()
	defer z.mu.Unlock()
	z.waking = append(z.waking, waking{r, t.cfg.Physical.Monotonic()})
	return nil
}

// LoadDormant implements multiraft.Config.LoadDormant.
func (t *Table) LoadDormant(id ids.RangeID, appended ids.Term) bool {
	r, e := t.peekID(id)
	if e == nil || canary.On(canary.CandidateIgnoresMark) && appended == 0 {
		return r != nil && r.sleeper.waking.Load() // its group is about to start
	}
	if e.Mark.Header().Term != appended { // that leader sent the message before it slept
		t.loadByID(id, false)
	}
	return true
}

// Wake makes dormant ranges hold an election, for the placement driver, which slows down for a node
// without room. It skips those that would start too many elections, and returns them. It drops
// those that it must not load, because the driver names a range again while a voter is behind.
func (t *Table) Wake(ranges []uint64) (skipped []uint64) {
	for i, id := range ranges {
		if !t.mayWakeInBackground() {
			return ranges[i:]
		}
		if e := t.dormancy.marks.Get(ids.RangeID(id)); e != nil && t.mayLoad(e) {
			t.wake(e)
		}
	}
	return nil
}

// mayLoad reports whether the node has room for a replica, or the range can elect a leader.
// Replicas without a leader cannot sleep, so they would fill the memory during an outage.
func (t *Table) mayLoad(e *dormant.Entry) bool {
	return t.isNearLimit() || t.dormancy.marks.MayElect(e)
}

// loadForRequest loads the replica that a request needs, or returns the response to the request.
func (t *Table) loadForRequest(e *dormant.Entry) (*Replica, *kv.Response) {
	if !t.mayLoad(e) {
		return nil, &kv.Response{Code: kv.CodeNotLeader}
	}
	if t.spareElections() <= 0 {
		return nil, overLimit("too many dormant ranges on this node are electing a leader")
	}
	if t.overflow() > 1 && t.dormancy.throttled.Add(1) > throttledLoads {
		return nil, overLimit("this node has far more replicas in memory than --max-loaded-replicas")
	}
	r := t.wake(e)
	if r == nil {
		return nil, unavailable("cannot load the range on this node")
	}
	return r, nil
}

// spareElections returns how many more replicas may wait for their election.
func (t *Table) spareElections() int {
	return roundtrip.Widen(maxWaking, t.cfg.RoundTrip()) - int(t.dormancy.electing.Load())
}

// mayWakeInBackground reports whether an election may start for which no client waits.
func (t *Table) mayWakeInBackground() bool { return t.spareElections() > maxWaking/2 }

// overflow returns by how much the node exceeds its limit. Above 1, requests are throttled.
func (t *Table) overflow() float64 {
	limit := t.maxLoaded()
	return float64(t.loadedCount()-limit) / float64(max(limit/2, minOverflow))
}

// awaitLeader holds f back if the replica has just been loaded, and runs it through Config.Execute
// once a leader is ready or known, or after electionWait. It returns false if it does not hold f.
func (r *Replica) awaitLeader(f func()) bool {
	z := &r.sleeper
	z.mu.Lock()
	defer z.mu.Unlock()
	if !z.waking.Load() {
		return false
	}
	if g := r.raft.Load(); g != nil {
		g.PrioritizeElection()
	}
	z.held = append(z.held, f)
	return true
}

// whenAwake loads a range for a command, and calls f with its replica, or nil, after its election.
func (t *Table) whenAwake(id ids.RangeID, f func(*Replica)) {
	r := t.replica(id)
	if r != nil {
		r.touch()
	}
	if r == nil || !r.awaitLeader(func() { f(r) }) {
		f(r)
	}
}

// endWaking ends a replica's wait for its election, and reports whether it was waking.
func (r *Replica) endWaking() bool {
	r.endElecting()
	return r.releaseHeld()
}

func (r *Replica) endElecting() {
	if z := &r.sleeper; z.electing.Load() && z.electing.Swap(false) {
		r.table.dormancy.electing.Add(-1)
	}
}

// releaseHeld releases what awaitLeader holds, and reports whether the replica was waking.
func (r *Replica) releaseHeld() bool {
	z := &r.sleeper
	if !z.waking.Load() {
		return false
	}
	z.mu.Lock()
	was, held := z.waking.Swap(false), z.held
	z.held = nil
	z.mu.Unlock()
	if len(held) > 0 {
		r.table.cfg.Execute(func() {
			for _, f := range held {
				f()
			}
		})
	}
	return was
}

// endElectionWaits gives up on the elections that take too long. The driver must learn of them,
// because it still counts on the marks.
func (t *Table) endElectionWaits() {
	z, now := &t.dormancy, t.cfg.Physical.Monotonic()
	before := now - electionWait - 4*t.cfg.RoundTrip()
	z.mu.Lock()
	n := 0
	for n < len(z.waking) && z.waking[n].since <= before {
		n++
	}
	late := z.waking[:n]
	z.waking = append([]waking(nil), z.waking[n:]...)
	z.mu.Unlock()
	for _, w := range late {
		if w.r.releaseHeld() {
			w.r.onWorker(w.r.reportUnmarked)
			z.slow = append(z.slow, w)
		}
	}
	// An election that is merely slow still counts, since that is how an overload shows.
	z.slow = slices.DeleteFunc(z.slow, func(w waking) bool {
		if now-w.since > maxElectionTime || !t.hasLiveMajority(w.r.descriptor()) {
			w.r.endElecting()
		}
		return !w.r.sleeper.electing.Load()
	})
}

func (t *Table) hasLiveMajority(d *metapb.RangeDescriptor) bool {
	live := 0
	for _, p := range d.GetReplicas() {
		if n := ids.NodeID(p.GetNodeId()); n == t.cfg.Node || t.host.IsLive(n) {
			live++
		}
	}
	return 2*live > len(d.GetReplicas())
}

// reportUnmarked runs on the Raft worker, so that it cannot overtake the report of a later mark.
func (r *Replica) reportUnmarked() {
	if !r.state.Load().destroyed {
		r.table.cfg.OnMark(r.id, "")
	}
}

// MaintainDormancy runs one step of the periodic work for dormant replicas. Maintain calls it, and
// the simulator does so more often. Calls must not overlap with each other.
func (t *Table) MaintainDormancy() {
	t.dormancy.step.Add(1)
	t.dormancy.throttled.Store(0)
	t.dormancy.crowded.Store(!t.isNearLimit())
	t.endElectionWaits()
	t.dormancy.marks.Advance()
	t.wakeDue()
	t.unloadExcess()
}

// CompareMarks answers Config.CompareMarks of another node.
func (t *Table) CompareMarks(r *metapb.CompareMarksRequest) (*metapb.CompareMarksReply, error) {
	return t.dormancy.marks.Answer(r)
}

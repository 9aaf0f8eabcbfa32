package ranges

import (
	"errors"
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/histogram"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges/latch"
	"github.com/flotilla-kv/flotilla/ranges/logentry"
)

// mergeTimeout is how long a merge may take to reach its decision. The right half is unavailable
// during that time, so the timeout is below a client's timeout but far above the necessary round
// trips and syncs. Maintenance checks it once a second.
const mergeTimeout = 3 * time.Second

// errMergeStuck aborts a merge that times out because a replica is unresponsive.
var errMergeStuck = errors.New("the merge was neither committed nor aborted")

// merge is a merge in progress on the node that leads both halves. Its steps alternate between the
// Raft workers of the two halves. This state is needed only to make progress: a leader that finds
// merge marks without it aborts the merge (merge_mark.go).
type merge struct {
	// Immutable after start.
	l, r  *Replica
	term  ids.Term // the left half's term
	began time.Duration
	want  uint64 // the right half's generation in the command, or 0 for any
	done  func(error)

	// Owned by the left half's Raft worker.
	intent  *metapb.MergeMark
	hold    latch.Hold    // latches the left half for the absorb entry
	taken   time.Duration // when the left half was latched, or 0
	decided bool          // the absorb entry is proposed, so the log determines the outcome
	over    bool

	freezing freezing // owned by the right half's Raft worker
}

// merge starts a merge for Table.RunCommand.
func (t *Table) merge(o *metapb.Order, done func(error)) {
	id := ids.RangeID(o.GetRangeId())
	t.whenAwake(ids.RangeID(o.GetOtherRangeId()), func(*Replica) {
		t.command(id, func(l *Replica) { l.startMerge(o, done) }, func(err error) {
			done(fmt.Errorf("merge %v: %w", id, err))
		})
	})
}

// startMerge starts a merge on the left half's Raft worker.
func (r *Replica) startMerge(o *metapb.Order, done func(error)) {
	right := r.table.replica(ids.RangeID(o.GetOtherRangeId()))
	if r.id == 1 && (right == nil || !right.isKeyspace()) || o.GetOtherRangeId() == 1 {
		done(fmt.Errorf("merge: %w: the system range is never merged", ErrRefused))
		return
	}
	if err := r.begin("merge", o.GetGeneration()); err != nil {
		done(fmt.Errorf("merge %v: %w", r.id, err))
		return
	}
	m := &merge{
		l: r, r: right, term: r.state.Load().lead.term, began: r.table.cfg.Physical.Monotonic(),
		want: o.GetOtherGeneration(), done: done,
	}
	m.freezing.m = m
	r.change.merge = m
	if err := m.checkLeft(o); err != nil {
		m.end(err)
		return
	}
	m.r.onWorker(m.freezing.prepare)
}

// checkLeft checks the preconditions that do not need the right half's Raft worker.
func (m *merge) checkLeft(o *metapb.Order) error {
	other := ids.RangeID(o.GetOtherRangeId())
	switch d := m.l.descriptor(); {
	case m.r == nil || m.r.descriptor() == nil:
		return fmt.Errorf("%w: %v has no replica on this node", ErrRefused, other)
	case string(m.r.descriptor().GetStart()) != string(d.GetEnd()):
		return fmt.Errorf("%w: %v is not its right neighbor", ErrRefused, other)
	case m.l.isKeyspace() && !m.r.isKeyspace():
		// A keyspace cannot split, so absorbed keys could never be separated again.
		return fmt.Errorf("%w: a keyspace is never merged", ErrRefused)
	case len(m.l.txns.awaited) > 0: // the right half would be frozen in vain
		return m.l.latchAllFailed()
	case !d.Aligned(m.r.descriptor()):
		return fmt.Errorf("%w: the replicas of %v are not on the same nodes as those of its left neighbor", ErrRefused, other)
	case !m.r.isKeyspace() && (m.l.cutsScanOf(m.r) || m.r.cutsScanOf(m.l)):
		return fmt.Errorf("%w: a long scan needs old versions that only one of the ranges has kept: merge them after it has ended", ErrRefused)
	case !m.l.allCaughtUp():
		return fmt.Errorf("%w: some replicas of the left half are lagging", ErrLagging)
	}
	return nil
}

// allCaughtUp reports whether every other replica is live and caught up. A merge needs all of them
// and would otherwise time out.
func (r *Replica) allCaughtUp() bool {
	applied := r.state.Load().applied
	for _, p := range r.group().Progress() {
		if p.Replica != r.self &&
			(p.State != multiraft.Replicating || !p.RecentActive || p.Match+maxLag < applied) {
			return false
		}
	}
	return true
}

// intend proposes the merge intent (the left half's first merge mark) once the right half is
// reserved at the given generation. It runs on the left half's Raft worker.
func (m *merge) intend(generation uint64) {
	if m.over {
		return
	}
	s := m.l.state.Load()
	if !m.l.leadsIn(m.term) {
		m.end(ErrNotLeader)
		return
	}
	m.intent = &metapb.MergeMark{
		Phase:           phaseIntended,
		RangeId:         uint64(m.r.id),
		Generation:      s.desc.GetGeneration() + 1,
		OtherGeneration: generation,
	}
	if err := m.l.proposeMark(m.intent, m.intended); err != nil {
		m.end(err)
	}
}

func (m *merge) intended(v proposalOutcome) {
	switch {
	case m.over:
	case v == applied:
		m.r.onWorker(m.freezing.freeze)
	default:
		m.end(commandError(v))
	}
}

// commandError returns the error for a command whose entry was not applied.
func commandError(v proposalOutcome) error {
	if v == lost {
		return ErrUnknownOutcome
	}
	return ErrDropped
}

// absorb latches the whole left half, because entries under the old bounds must be applied before
// the absorb entry. It runs on the left half's Raft worker once the freeze is durable on every
// replica of the right half.
func (m *merge) absorb() {
	s := m.l.state.Load()
	switch {
	case m.over:
		return
	case !m.l.leadsIn(m.term):
		m.end(ErrNotLeader)
		return
	}
	m.hold.Start, m.hold.End = string(s.desc.GetStart()), string(s.desc.GetEnd())
	m.hold.Exclusive, m.hold.Background = true, true
	m.taken = m.l.table.cfg.Physical.Monotonic()
	m.l.latchAll(&m.hold, m)
}

// Granted proposes the absorb entry. All earlier writes to the left half are applied, and later
// ones are blocked.
func (m *merge) Granted() {
	if m.over {
		return
	}
	s := m.l.state.Load()
	mark := s.desc.GetMerge()
	if !m.l.leadsIn(m.term) || mark.GetPhase() != phaseIntended ||
		mark.GetGeneration() != s.desc.GetGeneration() {
		m.end(ErrNotLeader)
		return
	}
	f := &m.freezing // a copy would read f.hold while the right half's Raft worker changes it
	body, err := logentry.EncodeAbsorb(absorbed(s.desc, f.desc, f.removed), f.desc, f.at)
	if err != nil {
		m.end(err)
		return
	}
	m.decided = true
	if err := m.l.propose(m.l.headerFor(logentry.Absorb), body, m.finished); err != nil {
		m.end(errors.Join(ErrDropped, err))
	}
}

func (m *merge) Aborted() { m.end(m.l.latchAllFailed()) }

func (m *merge) finished(v proposalOutcome) {
	if v == applied {
		m.end(nil)
	} else {
		m.end(commandError(v))
	}
}

// timedOut reports whether to abandon the merge. Once the absorb entry is proposed, it returns
// false: the latches must be held until the entry is applied or rejected, or leadership is lost.
func (m *merge) timedOut() bool {
	return !m.decided && m.l.table.cfg.Physical.Monotonic()-m.began >= mergeTimeout
}

// end finishes the merge, successfully or not, on the left half's Raft worker.
func (m *merge) end(err error) {
	if m.over {
		return
	}
	m.over = true
	m.l.latches.Release(&m.hold)
	m.l.change = nil
	t, now := m.l.table, m.l.table.cfg.Physical.Monotonic()
	if m.taken != 0 {
		t.dirty.freezes.left.Add(now - m.taken)
	}
	if m.r != nil {
		m.r.onWorker(m.freezing.leave)
	}
	if err == nil {
		t.dirty.freezes.right.Add(now - m.freezing.taken)
		t.dirty.merges.Add(1)
		m.done(nil)
		return
	}
	m.done(fmt.Errorf("merge %v: %w", m.l.id, err))
	m.l.advanceMerge() // abort any remaining intent immediately
}

// freezing is the right half's side of a merge, and runs on that half's Raft worker. It freezes the
// range, then ensures that every replica can apply the freeze independently.
type freezing struct {
	m          *merge
	term       ids.Term // the right half's term
	generation uint64   // the generation at which the range was reserved
	change     *change
	hold       latch.Hold
	held       bool // counted in inFlight.splits
	marking    bool // the freeze is proposed and its outcome is pending
	over       bool

	// Set before merge.absorb runs.
	taken time.Duration // when the range was latched, or 0
	at    ids.Index     // log index of the freeze
	desc  *metapb.RangeDescriptor
	// removed is the timestamp of the removal, if the range is a keyspace.
	removed hlc.Timestamp
	// records are the transaction records that the left half's leader takes over. There are no
	// locks, because the whole range was latched.
	records []*txnRecord
}

// fail ends the merge with an error on the left half's Raft worker.
func (f *freezing) fail(err error) {
	m := f.m
	m.l.onWorker(func() { m.end(err) })
}

// prepare reserves the right half, so that it cannot split or change its membership.
func (f *freezing) prepare() {
	m, r := f.m, f.m.r
	s := r.state.Load()
	if !s.leads() {
		f.fail(fmt.Errorf("%w: this node is not the leader of %v; transfer its leadership here first", ErrRefused, r.id))
		return
	}
	if err := r.begin("merge", m.want); err != nil {
		f.fail(err)
		return
	}
	f.change, f.term, f.generation = r.change, s.lead.term, s.desc.GetGeneration()
	switch {
	case r.isKeyspace() && !r.reclaimable(s, r.removedAt(s)):
		f.fail(errKeyspaceInUse)
	case !m.l.descriptor().Aligned(s.desc):
		f.fail(fmt.Errorf("%w: the replicas of %v are not on the same nodes as those of its left neighbor", ErrRefused, r.id))
	case !r.allCaughtUp():
		f.fail(fmt.Errorf("%w: some replicas of %v are lagging", ErrLagging, r.id))
	default:
		m.l.onWorker(func() { m.intend(f.generation) })
	}
}

// freeze starts the freeze by latching the whole right half.
func (f *freezing) freeze() {
	r := f.m.r
	s := r.state.Load()
	switch {
	case f.over:
		return
	case !r.leadsIn(f.term) || s.desc.GetGeneration() != f.generation:
		f.fail(ErrNotLeader)
		return
	}
	f.hold.Start, f.hold.End = string(s.desc.GetStart()), string(s.desc.GetEnd())
	f.hold.Exclusive, f.hold.CrossRange, f.hold.Background = true, true, true
	f.taken = r.table.cfg.Physical.Monotonic()
	r.latchAll(&f.hold, f)
}

// Granted proposes the freeze. All earlier writes are applied, and later writes and all new reads
// wait until the merge ends. This node's clock has passed the timestamps of the reads admitted
// earlier. The frames that carry the absorb therefore have a higher stamp, and every later leader
// of the left half writes above those reads. (Reads served by earlier leaders of this range are
// below this leader's low-water mark.)
func (f *freezing) Granted() {
	r := f.m.r
	switch {
	case f.over:
		return
	case !r.leadsIn(f.term):
		f.fail(ErrNotLeader)
		return
	}
	if s := r.state.Load(); r.isKeyspace() {
		if f.removed = r.removedAt(s); !r.reclaimable(s, f.removed) {
			f.fail(errKeyspaceInUse)
			return
		}
	}
	f.records = r.txns.cloneRecords()
	f.hold.Timestamp = latch.EveryRead
	f.held = true
	r.inFlight.splits.Add(1)
	mark := &metapb.MergeMark{
		Phase: phaseFrozen, RangeId: uint64(f.m.l.id), Generation: f.m.intent.GetGeneration(),
	}
	if err := r.proposeMark(mark, f.frozen); err != nil {
		f.fail(err)
		return
	}
	f.marking = true
}

func (f *freezing) Aborted() { f.fail(f.m.r.latchAllFailed()) }

// frozen proposes the barrier entry once the freeze is applied here. When every replica has the
// barrier on disk, each can apply the freeze on its own, even after a crash (multiraft,
// Group.stageAppend), so this range's group may be removed.
func (f *freezing) frozen(v proposalOutcome) {
	r := f.m.r
	f.marking = false
	if f.over {
		f.release()
		return
	}
	if v != applied {
		f.fail(commandError(v))
		return
	}
	s := r.state.Load()
	f.at, f.desc = s.applied, s.desc // a mark is always the last entry of its batch
	if err := r.propose(r.headerFor(logentry.Barrier), nil, f.barrierApplied); err != nil {
		f.fail(err)
	}
}

func (f *freezing) barrierApplied(v proposalOutcome) {
	r := f.m.r
	switch {
	case f.over:
	case v != applied:
		f.fail(commandError(v))
	case canary.On(canary.MergeUnsealed):
		f.matched(true)
	default:
		r.group().AwaitMatch(r.state.Load().applied, f.matched)
	}
}

// matched hands the merge back to the left half once all replicas have the barrier on disk.
func (f *freezing) matched(ok bool) {
	switch {
	case f.over:
	case !ok:
		f.fail(ErrNotLeader)
	default:
		f.m.l.onWorker(f.m.absorb)
	}
}

// leave ends the right half's side of the merge. It keeps the latch until the outcome of the freeze
// is known, because a write evaluated in the meantime could be logged after the freeze.
func (f *freezing) leave() {
	if f.over {
		return
	}
	f.over = true
	if !f.marking {
		f.release()
	}
}

// release unblocks the waiting requests, which then check whether the range is frozen. If the range
// was absorbed, no requests are still waiting.
func (f *freezing) release() {
	r := f.m.r
	if f.held {
		r.inFlight.splits.Add(-1)
	}
	r.latches.Release(&f.hold)
	if f.change != nil && r.change == f.change {
		r.change = nil
	}
	if s := r.state.Load(); !s.destroyed {
		// recordThaw measures from here to the thaw, or to now if the range never froze
		r.maint.frozen = f.taken
		r.recordThaw()
		r.group().EndAwait()
		r.thawAborted()
	}
}

// The first bucket's upper bound and the bucket count for the freeze histograms.
const (
	freezeBucket  = 500 * time.Microsecond
	freezeBuckets = 14
)

// freezes records how long merges led by this node blocked writes. The right half is blocked from
// being latched until it is absorbed or thawed, and the left half until the absorb is applied. A
// merge that loses its leader is not counted, although its right half stays blocked until the next
// leader aborts the merge.
type freezes struct{ left, right *histogram.Histogram }

func newFreezes() freezes {
	return freezes{
		histogram.New(freezeBucket, freezeBuckets), histogram.New(freezeBucket, freezeBuckets),
	}
}

// MergeFreezes returns how long merges led by this node blocked writes to each half. It is safe for
// concurrent use.
func (t *Table) MergeFreezes() (left, right histogram.Reading) {
	return t.dirty.freezes.left.Read(), t.dirty.freezes.right.Read()
}

// recordThaw records how long the right half of an aborted merge was frozen, if this node led the
// merge. It must run on the Raft worker.
func (r *Replica) recordThaw() {
	if began := r.maint.frozen; began != 0 && r.mergeMark() == nil {
		r.maint.frozen = 0
		r.table.dirty.freezes.right.Add(r.table.cfg.Physical.Monotonic() - began)
	}
}

package ranges

import (
	"math/bits"
	"slices"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/internal/fullness"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges/latch"
	"github.com/flotilla-kv/flotilla/ranges/logentry"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// Garbage collection (GC) first replicates a new threshold, at or below which reads are refused.
// The leader then proposes pages of deletions as ordinary write entries (gc_page.go).
//
// The threshold is held back by the GC window, by protected timestamps (package protect) and by the
// lowest transaction lock; see Replica.collect. A keyspace ignores these and is collected up to its
// last compaction, but see offlineHold. Backups hold back both kinds of range (gc_backup.go).

// Threshold advances per GC window. More steps would add scans for little gain.
const (
	gcSteps = 8
	// gcCoarseSteps applies if overwrites are spread over much live data. Each pass then reads the
	// whole range to delete little of it, and gcSteps passes would cost a fifth of the puts' CPU
	// time.
	gcCoarseSteps = 2
)

// gcPass is one garbage collection pass over a range.
type gcPass struct {
	r              *Replica
	term           ids.Term
	old, threshold hlc.Timestamp
	cursor         mvcc.GCCursor
	latched        bool          // the next page is read under a latch
	worked         time.Duration // spent on reading since the last pause
	garbage        int64         // bytes when the pass began
	hold           latch.Hold
}

func (r *Replica) wantsCollection(s *state) bool {
	stats := &s.data.Stats
	return r.maint.gc == nil && !r.maint.uncompacted &&
		(stats.GarbageBytes >= r.table.gcTrigger || r.maint.gcEligible && stats.MayHaveGarbage() ||
			r.quotaWantsCollection(s))
}

// collect computes the new GC threshold and starts a pass if it has advanced far enough.
func (r *Replica) collect(s *state) {
	if r.isKeyspace() {
		r.collectKeyspace(s)
		return
	}
	window := r.gcWindow(s).Milliseconds()
	horizon := r.readHorizon(s)
	if hold := r.backupHold(s); hold != 0 {
		horizon = min(horizon, hold.Wall()-1)
	}
	if lock := r.txns.lowest(); lock != 0 {
		// The lock may commit at its own timestamp.
		horizon = min(horizon, lock.Wall()-1)
	}
	if horizon <= 0 || r.change != nil || s.frozen() {
		return
	}
	threshold := hlc.New(horizon, 0)
	last := max(s.threshold, r.maint.collected).Wall()
	if step := window / r.gcStepsFor(s); gcStep(r.id, horizon, step) <= gcStep(r.id, last, step) {
		if r.maint.collected >= s.threshold {
			r.maint.gcEligible = false // the threshold cannot advance yet, so retry later
			r.queueForGC(s)
			return
		}
		threshold = s.threshold // an earlier leader did not finish collecting up to this threshold
	}
	r.collectUpTo(s, threshold)
}

// readHorizon returns the wall time after which the GC window or a running scan needs the history.
func (r *Replica) readHorizon(s *state) int64 {
	horizon := r.table.cfg.Physical.Wall() - r.gcWindow(s).Milliseconds()
	if protected := r.protected(s); protected != 0 && !r.diskNearlyFull(s) {
		horizon = min(horizon, protected.Wall()-1)
	}
	return horizon
}

// gcStepsFor returns how often per GC window the range's threshold may advance. Coarse steps keep
// garbage for up to half a window longer, so they apply only if that does little harm: at least a
// quarter of the range is live, few tombstones slow down its scans, and its disks have space. A
// range below the trigger is collected only once per window anyway.
func (r *Replica) gcStepsFor(s *state) int64 {
	stats := &s.data.Stats
	if stats.GarbageBytes >= r.table.gcTrigger && stats.LiveBytes*4 >= s.size() &&
		stats.Tombstones*denseShare < stats.Versions && !r.needsSpace(s) {
		return gcCoarseSteps
	}
	return gcSteps
}

// gcStep returns the number of the step of the given length that contains a wall time. A range
// advances its threshold once per step. Each range's steps have their own offset, so that ranges
// under the same load are collected one after another rather than all at once.
func gcStep(id ids.RangeID, wall, length int64) int64 {
	length = max(length, 1)
	offset, _ := bits.Mul64(scatter(uint64(id)), uint64(length))
	return (wall + int64(offset)) / length
}

// collectKeyspace starts a pass if the keyspace has been compacted since the last one.
func (r *Replica) collectKeyspace(s *state) {
	kept, err := r.compactedThrough()
	switch {
	case err != nil:
		r.table.cfg.Logger.Error("failed to read keyspace compaction point", "range", r.id, "error", err)
	case r.change != nil:
	case kept <= r.maint.collected || kept == 0:
		r.maint.gcEligible, r.maint.uncompacted = false, true
	default:
		if threshold := r.keyspaceThreshold(s, kept); threshold > r.maint.collected {
			r.collectUpTo(s, threshold)
		}
	}
}

// collectUpTo starts a pass that removes the versions invisible to reads above threshold.
func (r *Replica) collectUpTo(s *state, threshold hlc.Timestamp) {
	c := &gcPass{
		r: r, term: s.lead.term, old: r.maint.collected, garbage: s.data.Stats.GarbageBytes,
		threshold: max(threshold, s.threshold), cursor: mvcc.GCCursor{Key: s.desc.GetStart()},
	}
	r.maint.gc = c
	if c.threshold == s.threshold {
		c.page()
		return
	}
	// Advance the clock, so that the frames carrying the entry are stamped above the threshold.
	// This also raises every replica's clock, from which clients derive the floors of their next
	// writes.
	if _, err := r.table.cfg.Clock.Now(); err != nil {
		c.end(false)
		return
	}
	body := logentry.EncodeThreshold(c.threshold)
	err := r.propose(r.headerFor(logentry.GCThreshold), body, func(v proposalOutcome) {
		if v != applied {
			c.end(false)
			return
		}
		c.page()
	})
	if err != nil {
		c.end(false)
	}
}

// end finishes the pass.
func (c *gcPass) end(complete bool) {
	c.r.latches.Release(&c.hold)
	if c.r.maint.gc != c {
		return
	}
	c.r.maint.gc = nil
	if complete {
		c.r.maint.collected = c.threshold
		if c.r.isKeyspace() {
			// The pass may have stopped short of the last compaction, because of a hold.
			c.r.maint.gcEligible = true
			c.r.revisit()
			return
		}
		c.r.maint.gcEligible = false
		c.r.clearGCDue()
		// schedule another pass for garbage that is still too recent to collect
		c.r.queueForGC(c.r.state.Load())
		return
	}
	c.r.revisit()
}

// A small amount of garbage does not justify an immediate pass, but it must be collected
// eventually: otherwise an emptied range would never be merged, and every scan would step over its
// tombstones. A leader with any garbage therefore adds its range to the node's gcQueue. One GC
// window later the range is collected, however little garbage it has. The same applies to a range
// with estimated statistics, so a wrong estimate can delay a pass but not prevent it.
//
// A leader's first pass reads the whole range, so each step limits the total size of ranges with
// sparse garbage. Ranges with dense garbage have their own queue. So do those that only have
// estimates, which may be all ranges of a busy node, and must not delay known garbage.
//
// Visiting every range with garbage in each step would cost time proportional to the number of
// ranges, and a timer per range would cost memory.

const (
	// gcDelaySteps is how long a range stays queued, in units of 1/gcSteps of the GC window.
	gcDelaySteps = gcSteps + 1
	// A range is dense if at least 1/denseShare of its bytes are garbage.
	denseShare = 8
	// Each maintenance step dequeues at most maxDense dense ranges, and about sparseBytes of the
	// others.
	maxDense    = 64
	sparseBytes = 32 << 20
	// Possible garbage goes first in one of so many steps, so that it cannot starve.
	possibleEvery = 8
)

// gcKind is why a range is queued. The most urgent comes first.
type gcKind uint8

const (
	denseGarbage gcKind = iota
	sparseGarbage
	possibleGarbage
	gcKinds
)

// gcQueue holds the ranges with garbage, ordered by due time. A replica is in each list at most
// once.
type gcQueue struct {
	mu    sync.Mutex
	lists [gcKinds][]gcQueueEntry
	steps int
}

type gcQueueEntry struct {
	id   ids.RangeID
	at   time.Duration
	size int64
	kind gcKind
}

// queueForGC queues the range if it has garbage and is not already queued or eligible. It must run
// on the Raft worker.
func (r *Replica) queueForGC(s *state) {
	if !s.data.Stats.MayHaveGarbage() || r.maint.gcEligible || !s.leads() {
		return
	}
	kind := sparseGarbage
	if stats := &s.data.Stats; stats.GarbageBytes*denseShare >= s.size() {
		kind = denseGarbage
	} else if stats.LiveBytes >= s.size() { // GarbageBytes only marks the estimates
		kind = possibleGarbage
	}
	if slices.Contains(r.maint.gcQueued[:kind+1], true) {
		return
	}
	r.maint.gcQueued[kind] = true
	t := r.table
	after := t.cfg.GCWindow / gcSteps * gcDelaySteps
	r.sleeper.gcDue.CompareAndSwap(0, t.cfg.Physical.Wall()+after.Milliseconds())
	t.gcQueue.add(gcQueueEntry{r.id, t.cfg.Physical.Monotonic() + after, s.size(), kind})
}

func (l *gcQueue) add(e gcQueueEntry) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lists[e.kind] = append(l.lists[e.kind], e)
}

// due removes and returns the ranges that are due, within the limits of one step.
func (l *gcQueue) due(now time.Duration, scale int64) (list []gcQueueEntry) {
	l.mu.Lock()
	defer l.mu.Unlock()
	take := func(kind gcKind) bool {
		q := l.lists[kind]
		if len(q) == 0 || q[0].at > now {
			return false
		}
		list, l.lists[kind] = append(list, q[0]), q[1:]
		return true
	}
	for len(list) < maxDense && take(denseGarbage) {
	}
	first, second := sparseGarbage, possibleGarbage
	if l.steps++; l.steps%possibleEvery == 0 {
		first, second = second, first
	}
	for left := scale * sparseBytes; left > 0 && (take(first) || take(second)); {
		left -= list[len(list)-1].size
	}
	return list
}

// markGCEligible marks the due ranges as dirty and eligible for collection.
func (t *Table) markGCEligible() {
	for _, e := range t.gcQueue.due(t.cfg.Physical.Monotonic(), t.cfg.scanScale()) {
		r := t.loaded(e.id)
		if r == nil {
			continue
		}
		err := r.enqueue(multiraft.TaskFunc(func() {
			r.maint.gcQueued[e.kind] = false
			if s := r.state.Load(); s.leads() && s.data.Stats.MayHaveGarbage() {
				r.maint.gcEligible = true
				r.revisit()
			}
		}), 0)
		if err != nil {
			t.gcQueue.add(e) // the inbox is full, so retry later
		}
	}
}

// collectedGarbage counts what GC has removed from a replica's span, on leaders and followers
// alike. The engine keeps these versions, and reads step over their tombstones, until a compaction.
type collectedGarbage struct{ versions, bytes int64 }

// Minimum amounts of garbage that justify a compaction, which also rewrites neighboring data.
// Smaller amounts barely slow reads, because adjacent keys share a range tombstone and an isolated
// deleted key has live keys nearby.
const (
	minDeadVersions = 20_000
	minDeadBytes    = 1 << 20
)

// collected records the garbage that an entry removed. Once the span has more dead data than live
// data, it triggers a compaction, so each dead byte causes at most one byte to be rewritten.
func (r *Replica) collected(next *state, versions, bytes int64) {
	if versions <= 0 {
		return // a correction of the statistics, which removes nothing
	}
	d := &r.garbage
	d.versions += versions
	d.bytes += bytes
	if d.versions < max(minDeadVersions, next.data.Stats.Versions) &&
		d.bytes < max(minDeadBytes, next.size()) {
		return
	}
	if r.isOverwritten(next) {
		return
	}
	*d = collectedGarbage{}
	r.table.cfg.Store.State().MarkEmptied(next.desc.GetStart(), next.desc.GetEnd())
}

// isOverwritten reports whether a range consists mostly of overwritten values that are not yet
// collectable. The writes that produce them also make the engine compact the span, which drops the
// collected versions. Forcing a compaction as well would rewrite all such ranges at the same time,
// once per GC window. It is deferred until the overwrites end and their garbage has drained.
func (r *Replica) isOverwritten(s *state) bool {
	stats := &s.data.Stats
	return stats.GarbageBytes > stats.LiveBytes && stats.Tombstones*denseShare < stats.Versions &&
		!r.isKeyspace() && !r.diskNearlyFull(s)
}

// fullGCWindow caps the GC window while a range needs space, so that deletions free it quickly. It
// exceeds both the retention that write IDs need (core.StampMaxAge) and the duration of most scans.
const fullGCWindow = time.Minute

// gcWindow returns how long the range keeps old versions.
func (r *Replica) gcWindow(s *state) time.Duration {
	if r.needsSpace(s) {
		return min(r.table.cfg.GCWindow, fullGCWindow)
	}
	return r.table.cfg.GCWindow
}

// needsSpace reports whether a disk or a quota may keep the range from growing.
func (r *Replica) needsSpace(s *state) bool { return r.diskNearlyFull(s) || r.quotaNeedsSpace(s) }

// diskNearlyFull reports whether any replica of the range is on a nearly full disk.
func (r *Replica) diskNearlyFull(s *state) bool {
	h := r.table.host
	return h.AnyFull() && slices.ContainsFunc(s.desc.GetReplicas(),
		func(p *metapb.Replica) bool {
			return h.Fullness(ids.NodeID(p.GetNodeId())) != fullness.Roomy
		})
}

// ScanHolds returns the history that long scans on this node still need.
func (t *Table) ScanHolds() []*metapb.ScanHold { return t.protected.Local() }

// Protect holds back garbage collection for the ScanHolds of all nodes.
func (t *Table) Protect(holds []*metapb.ScanHold) { t.protected.RecordRemote(holds) }

// protected returns the timestamp that the range's garbage collection must not pass because of
// scans, or 0.
func (r *Replica) protected(s *state) hlc.Timestamp {
	return r.table.protected.Oldest(s.desc.GetStart(), s.desc.GetEnd(), r.quotaNeedsSpace(s))
}

// cutsScanOf reports whether a merge with another range would end a scan that only that range keeps
// history for. The merged range has the higher of the two thresholds.
func (r *Replica) cutsScanOf(other *Replica) bool {
	s := other.state.Load()
	hold := other.protected(s)
	return s.threshold < hold && hold <= r.state.Load().threshold && !other.diskNearlyFull(s)
}

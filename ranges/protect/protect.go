// Package protect implements protected timestamps, which hold back garbage collection (GC) for
// scans that run longer than the GC window, and for backups (backup.go). A scan protects every
// range that overlaps its span, including ranges that it has not reached yet, whichever node leads
// them. A read that names no span (kv.Request.HeldSpan) protects all ranges.
//
// Protection is implicit and has no owner. Each node tracks the spans and timestamps of the scan
// pages that it served within the last window, reports them to the placement driver, and receives
// those of all nodes in return. Leaders collect only below the ones that overlap their range. A
// scan's window therefore counts from its latest page, and protection lapses when the scan stops
// reading. This works for clients of any version; newer clients also read a key periodically while
// their caller pauses.
//
// A range whose quota needs space has a short GC window. Scans are therefore tracked at two time
// scales: a scan is reported before the short window can pass it, and stops holding such a range
// soon after it has ended.
//
// Protection is best effort. Reads do not depend on it for correctness, because every read is
// checked against the GC threshold. If protection fails (a node cannot reach the placement driver),
// the scan fails with an explicit error. Protection is also bounded, so that a forgotten script
// cannot make garbage grow forever: it lasts at most ranges.Config.ProtectScans, and ranges on a
// nearly full disk ignore it.
//
// Two alternatives were rejected. A record per scan in the system range costs a write per scan and
// needs cleanup after dead clients. A record in each scanned range would be missing from new
// ranges, and a scan of 50,000 ranges would have to renew 50,000 records.
package protect

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	// stepsPerWindow is the number of time steps in a window.
	stepsPerWindow = 8
	// A scan is recorded only once it is older than 1/minAgeDivisor of a window, so that short
	// scans cost nothing.
	minAgeDivisor = 4
	// spreadMillis is the time that a hold is given to reach all nodes: the client's next read, a
	// report from its node, a reply to every other node, and a retry of each. These periods do not
	// shrink with the window, so in a short window scans are recorded earlier, or from their start.
	spreadMillis = 10_000
	// remoteSteps is how many steps the holds of other nodes stay valid. After the placement driver
	// moves to another node, it needs that long to collect reports from all nodes.
	remoteSteps = 2
	// minRemoteMillis is the least time that they stay valid, however short the window. It spans a
	// heartbeat and a report that times out, so that they cannot lapse between two replies.
	minRemoteMillis = 4000
	// maxHolds limits the spans of one step, and of one report. Further ones share a wider span.
	maxHolds = 64
	// urgentMillis is how long Provisional keeps a range that needs space from being collected.
	urgentMillis = 30_000
)

// Provisional is the timestamp that a node protects, for all keys, until the driver sends the real
// ones. It is so old that it blocks all garbage collection.
const Provisional = hlc.Timestamp(1)

// holdsByStep records the holds seen in each recent time step of a window.
type holdsByStep struct {
	window int64 // milliseconds

	mu   sync.Mutex
	list [stepsPerWindow + 2]stepEntry // ring buffer indexed by step number
}

type stepEntry struct {
	step  int64
	holds []*metapb.ScanHold
}

func (i *holdsByStep) stepOf(wall int64) int64 { return wall / max(i.window/stepsPerWindow, 1) }

func (i *holdsByStep) note(h *metapb.ScanHold, wall int64) {
	i.mu.Lock()
	defer i.mu.Unlock()
	step := i.stepOf(wall)
	e := &i.list[step%int64(len(i.list))]
	if e.step != step {
		*e = stepEntry{step: step}
	}
	e.holds = metapb.AddScanHold(e.holds, h, maxHolds)
}

// recent visits the holds that were recorded in the step of wall, or in so many steps before it.
func (i *holdsByStep) recent(wall, steps int64, visit func(*metapb.ScanHold)) {
	i.mu.Lock()
	defer i.mu.Unlock()
	first := i.stepOf(wall) - steps
	for _, e := range i.list {
		for j := 0; e.step >= first && j < len(e.holds); j++ {
			visit(e.holds[j])
		}
	}
}

// The time scales of a Tracker.
const (
	shortWindow = iota // first, so that a running scan's hold makes its idle twin redundant
	normalWindow
	windows
)

// Tracker records the read timestamps of long-running scans, both on this node and across the
// cluster. It is safe for concurrent use.
type Tracker struct {
	clock         hlc.Clock
	limit         int64 // milliseconds
	local, remote [windows]holdsByStep
	backup        backupCheckpoint
	provisionalAt atomic.Int64 // the wall time at which Provisional was last recorded, or 0
}

// New returns a Tracker that protects a timestamp for at most limit. window is the GC window, and
// short is its cap for ranges that need space.
func New(clock hlc.Clock, window, short, limit time.Duration) *Tracker {
	t := &Tracker{clock: clock, limit: limit.Milliseconds()}
	lengths := [windows]time.Duration{normalWindow: window, shortWindow: min(window, short)}
	for i, w := range lengths {
		t.local[i].window = w.Milliseconds()
		t.remote[i].window = max(w.Milliseconds(), minRemoteMillis*stepsPerWindow/remoteSteps)
	}
	return t
}

// RecordScan records that this node served a page at ts, for a scan that needs [start, end).
// Empty bounds stand for all keys.
func (t *Tracker) RecordScan(start, end []byte, ts hlc.Timestamp) {
	wall := t.clock.Wall()
	age := wall - ts.Wall()
	for i := range t.local {
		window := t.local[i].window
		if age >= min(window/minAgeDivisor, window-spreadMillis) && age <= t.limit {
			h := metapb.NewScanHold(start, end, uint64(ts))
			h.Idle = i == normalWindow // which matters once its twin has lapsed
			t.local[i].note(h, wall)
		}
	}
}

// RecordRemote records the results of Local on all nodes.
func (t *Tracker) RecordRemote(holds []*metapb.ScanHold) {
	wall := t.clock.Wall()
	for _, h := range holds {
		if hlc.Timestamp(h.Timestamp) == Provisional {
			t.provisionalAt.Store(wall)
			continue
		}
		for i := range t.remote {
			t.remote[i].note(h, wall)
		}
	}
}

// Local returns the holds that were recorded on this node, each within its last window.
func (t *Tracker) Local() (holds []*metapb.ScanHold) {
	t.visitLocal(t.clock.Wall(), func(h *metapb.ScanHold) {
		holds = metapb.AddScanHold(holds, h, maxHolds)
	})
	return holds
}

func (t *Tracker) visitLocal(wall int64, visit func(*metapb.ScanHold)) {
	for i := range t.local {
		t.local[i].recent(wall, stepsPerWindow, visit)
	}
}

// Oldest returns the timestamp that the garbage collection of [start, end) must not pass for the
// sake of scans, or 0. urgent means that the range has the short window. A normal step can last for
// hours, so Provisional and the holds of other nodes then lapse sooner.
func (t *Tracker) Oldest(start, end []byte, urgent bool) hlc.Timestamp {
	wall, remote := t.clock.Wall(), &t.remote[normalWindow]
	oldest := hlc.MaxTimestamp
	at := t.provisionalAt.Load()
	if at != 0 && remote.stepOf(at) >= remote.stepOf(wall)-remoteSteps &&
		(!urgent || wall-at < urgentMillis) {
		oldest = Provisional
	}
	lower := func(h *metapb.ScanHold) {
		if h.Overlaps(start, end) && (!h.Idle || !urgent) {
			oldest = min(oldest, hlc.Timestamp(h.Timestamp))
		}
	}
	if urgent {
		remote = &t.remote[shortWindow]
	}
	t.visitLocal(wall, lower)
	remote.recent(wall, remoteSteps, lower)
	if oldest == hlc.MaxTimestamp {
		return 0
	}
	return max(oldest, hlc.New(max(wall-t.limit, 0), 0))
}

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
// Protection is best effort. Reads do not depend on it for correctness, because every read is
// checked against the GC threshold. If protection fails (a leader runs the first release, or a node
// cannot reach the placement driver), the scan fails with an explicit error. Protection is also
// bounded, so that a forgotten script cannot make garbage grow forever: it lasts at most
// ranges.Config.ProtectScans, and ranges on a nearly full disk ignore it.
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
	// remoteSteps is how many steps the holds of other nodes stay valid. After the placement driver
	// moves to another node, it needs that long to collect reports from all nodes.
	remoteSteps = 2
	// maxHolds limits the spans of one step, and of one report. Further ones share a wider span.
	maxHolds = 64
	// urgentMillis is how long Provisional keeps a range that needs space from being collected.
	urgentMillis = 30_000
)

// Provisional is the timestamp that a node protects, for all keys, until the driver sends the real
// ones. It is so old that it blocks all garbage collection.
const Provisional = hlc.Timestamp(1)

// holdsByStep records the holds seen in each recent time step.
type holdsByStep struct {
	mu   sync.Mutex
	list [stepsPerWindow + 2]stepEntry // ring buffer indexed by step number
}

type stepEntry struct {
	step  int64
	holds []*metapb.ScanHold
}

func (i *holdsByStep) note(h *metapb.ScanHold, step int64) {
	i.mu.Lock()
	defer i.mu.Unlock()
	e := &i.list[step%int64(len(i.list))]
	if e.step != step {
		*e = stepEntry{step: step}
	}
	e.holds = metapb.AddScanHold(e.holds, h, maxHolds)
}

// since visits the holds that were recorded in step or later.
func (i *holdsByStep) since(step int64, visit func(*metapb.ScanHold)) {
	i.mu.Lock()
	defer i.mu.Unlock()
	for _, e := range i.list {
		for j := 0; e.step >= step && j < len(e.holds); j++ {
			visit(e.holds[j])
		}
	}
}

// Tracker records the read timestamps of long-running scans, both on this node and across the
// cluster. It is safe for concurrent use.
type Tracker struct {
	clock         hlc.Clock
	window, limit int64 // milliseconds
	local, remote holdsByStep
	backup        backupCheckpoint
	provisionalAt atomic.Int64 // the wall time at which Provisional was last recorded, or 0
}

// New returns a Tracker for the given GC window that protects a timestamp for at most limit.
func New(clock hlc.Clock, window, limit time.Duration) *Tracker {
	return &Tracker{clock: clock, window: window.Milliseconds(), limit: limit.Milliseconds()}
}

// now returns the wall time in milliseconds and the number of the current time step.
func (t *Tracker) now() (wall, step int64) {
	wall = t.clock.Wall()
	return wall, t.stepOf(wall)
}

func (t *Tracker) stepOf(wall int64) int64 { return wall / max(t.window/stepsPerWindow, 1) }

// RecordScan records that this node served a page at ts, for a scan that needs [start, end).
// Empty bounds stand for all keys.
func (t *Tracker) RecordScan(start, end []byte, ts hlc.Timestamp) {
	wall, step := t.now()
	if age := wall - ts.Wall(); age >= t.window/minAgeDivisor && age <= t.limit {
		t.local.note(metapb.NewScanHold(start, end, uint64(ts)), step)
	}
}

// RecordRemote records the results of Local on all nodes.
func (t *Tracker) RecordRemote(holds []*metapb.ScanHold) {
	wall, step := t.now()
	for _, h := range holds {
		if hlc.Timestamp(h.Timestamp) == Provisional {
			t.provisionalAt.Store(wall)
		} else {
			t.remote.note(h, step)
		}
	}
}

// Local returns the holds that were recorded on this node in the last window.
func (t *Tracker) Local() (holds []*metapb.ScanHold) {
	_, step := t.now()
	t.local.since(step-stepsPerWindow, func(h *metapb.ScanHold) {
		holds = metapb.AddScanHold(holds, h, maxHolds)
	})
	return holds
}

// Oldest returns the timestamp that the garbage collection of [start, end) must not pass for the
// sake of scans, or 0. A step can last for hours, so Provisional lapses sooner if the collection is
// urgent.
func (t *Tracker) Oldest(start, end []byte, urgent bool) hlc.Timestamp {
	wall, step := t.now()
	oldest := hlc.MaxTimestamp
	if at := t.provisionalAt.Load(); at != 0 && t.stepOf(at) >= step-remoteSteps &&
		(!urgent || wall-at < urgentMillis) {
		oldest = Provisional
	}
	lower := func(h *metapb.ScanHold) {
		if h.Overlaps(start, end) {
			oldest = min(oldest, hlc.Timestamp(h.Timestamp))
		}
	}
	t.local.since(step-stepsPerWindow, lower)
	t.remote.since(step-remoteSteps, lower)
	if oldest == hlc.MaxTimestamp {
		return 0
	}
	return max(oldest, hlc.New(max(wall-t.limit, 0), 0))
}

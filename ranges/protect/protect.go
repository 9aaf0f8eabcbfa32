// Package protect implements protected timestamps, which hold back garbage collection (GC) for
// scans that run longer than the GC window, and for backups (backup.go). A protected timestamp
// applies to every range, including ranges that a scan has not reached yet, whichever node leads
// them.
//
// Protection is implicit and has no owner. Each node tracks the oldest timestamp at which it served
// a scan page within the last window, reports it to the placement driver, and receives the
// cluster-wide minimum in return. Leaders collect only below that minimum. A scan's window
// therefore counts from its latest page, and protection lapses when the scan stops reading. This
// works for clients of any version; newer clients also read a key periodically while their caller
// pauses.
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
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

const (
	// stepsPerWindow is the number of time steps in a window.
	stepsPerWindow = 8
	// A scan is recorded only once it is older than 1/minAgeDivisor of a window, so that short
	// scans cost nothing.
	minAgeDivisor = 4
	// remoteSteps is how many steps a cluster-wide minimum stays valid. After the placement driver
	// moves to another node, it needs that long to collect reports from all nodes.
	remoteSteps = 2
)

// oldestByStep records the oldest timestamp seen in each recent time step.
type oldestByStep struct {
	mu   sync.Mutex
	list [stepsPerWindow + 2]stepEntry // ring buffer indexed by step number
}

type stepEntry struct {
	step   int64
	oldest hlc.Timestamp
}

func (i *oldestByStep) note(ts hlc.Timestamp, step int64) {
	i.mu.Lock()
	defer i.mu.Unlock()
	e := &i.list[step%int64(len(i.list))]
	if e.step != step || e.oldest == 0 {
		*e = stepEntry{step, ts}
	}
	e.oldest = min(e.oldest, ts)
}

// since returns the oldest timestamp recorded in step or later, or 0.
func (i *oldestByStep) since(step int64) (oldest hlc.Timestamp) {
	i.mu.Lock()
	defer i.mu.Unlock()
	for _, e := range i.list {
		if e.oldest != 0 && e.step >= step && (oldest == 0 || e.oldest < oldest) {
			oldest = e.oldest
		}
	}
	return oldest
}

// Tracker records the read timestamps of long-running scans, both on this node and across the
// cluster. It is safe for concurrent use.
type Tracker struct {
	clock         hlc.Clock
	window, limit int64 // milliseconds
	local, remote oldestByStep
	backup        backupCheckpoint
}

// New returns a Tracker for the given GC window that protects a timestamp for at most limit.
func New(clock hlc.Clock, window, limit time.Duration) *Tracker {
	return &Tracker{clock: clock, window: window.Milliseconds(), limit: limit.Milliseconds()}
}

// now returns the wall time in milliseconds and the number of the current time step.
func (t *Tracker) now() (wall, step int64) {
	wall = t.clock.Wall()
	return wall, wall / max(t.window/stepsPerWindow, 1)
}

// RecordScan records that this node served a scan page at ts.
func (t *Tracker) RecordScan(ts hlc.Timestamp) {
	wall, step := t.now()
	if age := wall - ts.Wall(); age >= t.window/minAgeDivisor && age <= t.limit {
		t.local.note(ts, step)
	}
}

// RecordRemote records the minimum of OldestLocal over all nodes. It ignores 0.
func (t *Tracker) RecordRemote(ts hlc.Timestamp) {
	if ts != 0 {
		_, step := t.now()
		t.remote.note(ts, step)
	}
}

// OldestLocal returns the oldest scan timestamp recorded on this node in the last window, or 0.
func (t *Tracker) OldestLocal() hlc.Timestamp {
	_, step := t.now()
	return t.local.since(step - stepsPerWindow)
}

// Oldest returns the timestamp that garbage collection must not pass for the sake of scans, or 0.
func (t *Tracker) Oldest() hlc.Timestamp {
	wall, step := t.now()
	oldest := t.local.since(step - stepsPerWindow)
	if remote := t.remote.since(step - remoteSteps); oldest == 0 || remote != 0 && remote < oldest {
		oldest = remote
	}
	if oldest == 0 {
		return 0
	}
	return max(oldest, hlc.New(max(wall-t.limit, 0), 0))
}

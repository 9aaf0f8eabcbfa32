package store

import (
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
)

// Pebble idles until L0 is deep enough, and then rewrites the base level as fast as it can. The
// replicas of a range receive the same writes, so a majority does that at once, and requests queue
// for seconds. The store therefore limits the rate at which compactions write.
//
// The limit cannot cause backpressure. It grows exponentially with the depth of L0, so it settles
// at what the load needs, and exceeds any disk's speed at half of l0Refuse. It also grows with the
// compaction debt, which covers the lower levels.
//
// The flush of a large memtable is a burst of the same kind, and shares the limit while writes are
// slow enough; see paceFlush.

const (
	// Pebble's categories for the tables that it writes.
	compactionWrites vfs.DiskWriteCategory = "pebble-compaction"
	flushWrites      vfs.DiskWriteCategory = "pebble-memtable-flush"

	minPace = 20 << 20 // bytes per second
	// debtSeconds is the longest time over which the present debt is spread.
	debtSeconds = 120
	// paceGrowth is the factor for each L0 sublevel beyond those that start a compaction.
	paceGrowth = 1.5
	// maxPaceCredit is how much unused time a compaction may make up for. It covers late wakeups.
	maxPaceCredit = 20 * time.Millisecond
)

// paceFor returns the bytes per second that compactions may write.
func paceFor(m *pebble.Metrics) float64 {
	extra := max(0, m.Levels[0].Sublevels-l0Compaction/2)
	return max(minPace, float64(m.Compact.EstimatedDebt)/debtSeconds) *
		math.Pow(paceGrowth, float64(extra))
}

// paceFlush decides how long a flush that begins now is paced: until a quarter of a memtable has
// been committed, and not at all if it has more than a memtable to write. A flush that fell behind
// would cause backpressure. checkMemTables also ends the pacing once another memtable is waiting,
// because a range deletion retires one however empty it is.
func (s *Store) paceFlush(i pebble.FlushInfo) {
	until := uint64(0)
	if i.InputBytes <= s.o.MemTableBytes {
		until = s.metrics.commitBytes.Load() + s.o.MemTableBytes/4
	}
	s.pacer.flushUntil.Store(until)
}

// pacer spreads the writes of all compactions over time. Its zero value has no limit.
type pacer struct {
	flushUntil atomic.Uint64 // committed bytes from which the running flush is not paced

	mu     sync.Mutex
	rate   float64       // bytes per second; 0 for no limit
	floor  float64       // replaces a lower rate
	urgent int           // callers that are waiting for a flush or a compaction
	next   time.Duration // when the writes so far are paid for
}

func (p *pacer) setRate(rate float64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.rate = rate
}

func (p *pacer) setFloor(rate float64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.floor = rate
}

// suspend lifts the limit until resume is called.
func (p *pacer) suspend() (resume func()) {
	add := func(n int) {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.urgent += n
	}
	add(1)
	return func() { add(-1) }
}

// delay returns how long a write must wait.
func (p *pacer) delay(bytes int, now time.Duration) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.rate == 0 || p.urgent > 0 {
		return 0
	}
	cost := time.Duration(float64(bytes) / max(p.rate, p.floor) * float64(time.Second))
	p.next = max(p.next, now-maxPaceCredit) + cost
	return p.next - now
}

// pacedTable is a table that a flush or a compaction is writing. It waits above the disk health
// check, which would otherwise take the delay for a slow disk.
type pacedTable struct {
	vfs.File
	s     *Store
	flush bool
}

// Write implements vfs.File. It does not wait once the store is closing.
func (t pacedTable) Write(p []byte) (int, error) {
	if t.flush && t.s.metrics.commitBytes.Load() >= t.s.pacer.flushUntil.Load() {
		return t.File.Write(p)
	}
	if d := t.s.pacer.delay(len(p), t.s.o.Monotonic()); d > 0 {
		t.s.diskFull.Sleep(d)
	}
	return t.File.Write(p)
}

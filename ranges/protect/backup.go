package protect

import (
	"sync/atomic"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// A backup needs every version above its checkpoint, or its log has a gap. The placement driver
// sends the oldest checkpoint in the same replies as the scans' timestamp. It is tracked apart,
// because it must not lapse when replies stop: a checkpoint only advances, so an old one protects
// more than is needed, never less. A node therefore keeps the last one through a driver failover,
// a partition or a pause of any length, and protects everything until it has received the first.
//
// A new backup is protected from each node's next report on, normally within a second. As with
// scans, correctness does not depend on protection: a watch or export that starts below the GC
// threshold fails, and the agent then starts a new timeline.

// backupCheckpoint is the oldest checkpoint of any backup, as last received.
type backupCheckpoint struct {
	received atomic.Bool
	oldest   atomic.Uint64
}

// SetCheckpoint records the oldest checkpoint of any backup. 0 means that there is none.
func (t *Tracker) SetCheckpoint(ts hlc.Timestamp) {
	t.backup.oldest.Store(uint64(ts))
	t.backup.received.Store(true)
}

// Checkpoint returns the timestamp that garbage collection must not pass for the sake of backups,
// or 0. Until the first SetCheckpoint, any backup may exist.
func (t *Tracker) Checkpoint() hlc.Timestamp {
	oldest := hlc.Timestamp(1)
	if t.backup.received.Load() {
		oldest = hlc.Timestamp(t.backup.oldest.Load())
	}
	if oldest == 0 {
		return 0
	}
	return max(oldest, hlc.New(max(t.clock.Wall()-t.limit, 0), 0))
}

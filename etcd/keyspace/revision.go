package keyspace

import "github.com/flotilla-kv/flotilla/internal/hlc"

// A restore or a recovery discards revisions that clients may have seen. If the keyspace issued
// them again, a client would take different data for what it has cached. The lost revisions are
// unknown, and adding a constant would repeat revisions when one backup is restored twice. The
// keyspace therefore continues from the wall clock in microseconds. No keyspace issues a million
// revisions a second, so none overtakes that clock. The result stays below 2^53 until the year
// 2255, so clients that store revisions as floating-point numbers lose no precision.

const microsPerMilli = 1000

// skippedRevisions is the minimum increase of the revision when contents change without events. A
// watcher that is up to date waits for the next revision. That one must be below the compaction
// revision, or the watcher would continue instead of getting an error.
const skippedRevisions = 2

// UnusedRevision returns a revision that no history that continues from this head has reached by
// now.
func (h *Head) UnusedRevision(now hlc.Timestamp) int64 {
	// An administrator may have chosen a revision ahead of the clock. It keeps its lead.
	lead := max(h.Compacted-h.Since.Wall()*microsPerMilli, 0)
	return max((now.Wall()+1)*microsPerMilli+lead, h.Revision+skippedRevisions)
}

// Microseconds have 16 digits, and lua-cjson, which Lua clients use, rounds numbers to 14. So the
// jump is shorter if the highest revision is known. It cannot be where history was lost, because
// that history may have jumped to microseconds itself, and the revision would then fall.
const (
	shortPerMilli = 10 // has 14 digits until the year 2286
	// maxShortRevision is far below the clock in microseconds, so UnusedRevision stays above every
	// history that continues from a short revision.
	maxShortRevision = 1e14 - 1
)

// RevisionAfter is like UnusedRevision, if the keyspace that this head was saved from still exists
// and is at the revision current. The result has at most 14 digits unless either revision has more.
func (h *Head) RevisionAfter(current int64, now hlc.Timestamp) int64 {
	next := max(h.Revision, current) + skippedRevisions
	if next > maxShortRevision {
		return max(next, h.UnusedRevision(now))
	}
	// The clock adds a margin for a copy under another name, whose original is still being written.
	return max(next, (now.Wall()+1)*shortPerMilli)
}

// FirstImportRevision returns the lowest revision at which an import can finish in a keyspace that
// is at the given one.
func FirstImportRevision(revision int64) int64 {
	if revision <= firstRevision {
		return firstRevision
	}
	return revision + skippedRevisions
}

// noImport is a value of Head.Loading that no import has, because their IDs are odd.
const noImport = 2

// Fork implements procedure.Interpreter.
func (Interpreter) Fork(value []byte, at hlc.Timestamp, hold bool) ([]byte, error) {
	h, err := DecodeHead(value)
	if err != nil {
		return nil, err
	}
	h.Revision = h.UnusedRevision(at)
	h.Compacted, h.Since = h.Revision, at
	// An import in progress may have lost acknowledged pages, so it must not be able to finish.
	// Neither can a migration, whose revisions would no longer be those of its source.
	if hold || h.Loading != 0 || h.Migration != 0 {
		h.Loading, h.Migration, h.Removed = noImport, 0, false
	}
	return h.encode(), nil
}

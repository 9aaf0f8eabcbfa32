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

// UnusedRevision returns a revision that no history of a keyspace has reached by now, given that
// its head had the given revision when it was written.
func UnusedRevision(revision int64, written, now hlc.Timestamp) int64 {
	clock := (now.Wall() + 1) * microsPerMilli
	if since := written.Wall() * microsPerMilli; written != 0 && revision > since {
		// An administrator chose a revision that is ahead of the clock. It keeps its lead.
		clock += revision - since
	}
	return max(clock, revision+skippedRevisions)
}

// abandonedImport is a value of Head.Loading that no import has, because their IDs are odd.
const abandonedImport = 2

// Recover implements procedure.Interpreter.
func (Interpreter) Recover(value []byte, written, now hlc.Timestamp) ([]byte, error) {
	h, err := DecodeHead(value)
	if err != nil {
		return nil, err
	}
	h.Revision = UnusedRevision(h.Revision, written, now)
	h.Compacted, h.Since = h.Revision, now
	if h.Loading != 0 {
		// The import may have lost acknowledged pages, so it must not be able to finish.
		h.Loading = abandonedImport
	}
	return h.encode(), nil
}

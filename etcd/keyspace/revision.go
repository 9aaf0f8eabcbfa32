package keyspace

import "github.com/flotilla-kv/flotilla/internal/hlc"

// A restore or a recovery discards revisions that clients may have seen. If the keyspace issued
// them again, a client would take different data for what it has cached. The lost revisions are
// unknown, and adding a constant would repeat revisions when one backup is restored twice. The
// keyspace therefore continues from the wall clock in microseconds. No keyspace issues a million
// revisions a second, so none overtakes that clock. The result stays below 2^53 until the year
// 2255, so clients that store revisions as floating-point numbers lose no precision.

const microsPerMilli = 1000

// Microseconds have 16 digits, and lua-cjson, which Lua clients use, rounds numbers to 14. So a
// keyspace uses a short clock for as long as it can. That counts in 10 µs since 2026, and stays
// within 14 digits until 2052. No keyspace sustains 100,000 revisions a second. The clock starts
// above the 100 µs since 1970 at which earlier releases restored a keyspace in place.
//
// A keyspace that has used microseconds must never return to the short clock, so lost history must
// not have used them either. Earlier releases do at any jump. Head.Short is therefore set only once
// none of them can run, and the short clock is used only for a head that has it.
const (
	shortEpochMillis = 1767225600000
	// MaxShortRevision is far below the clock in microseconds, so that clock stays above every
	// history that continues from a short revision.
	MaxShortRevision = 1e14 - 1
)

func shortClock(millis int64) int64 { return 10*millis + 90*max(millis-shortEpochMillis, 0) }

func microsClock(millis int64) int64 { return millis * microsPerMilli }

// skippedRevisions is the minimum increase of the revision when contents change without events. A
// watcher that is up to date waits for the next revision. That one must be below the compaction
// revision, or the watcher would continue instead of getting an error.
const skippedRevisions = 2

// UnusedRevision returns a revision that no history that continues from this head has reached by
// now.
func (h *Head) UnusedRevision(now hlc.Timestamp) int64 {
	if next := h.unusedOn(shortClock, now); h.Short && next <= MaxShortRevision {
		return next
	}
	return h.unusedOn(microsClock, now)
}

func (h *Head) unusedOn(clock func(millis int64) int64, now hlc.Timestamp) int64 {
	// An administrator may have chosen a revision ahead of the clock. It keeps its lead.
	lead := max(h.Compacted-clock(h.Since.Wall()), 0)
	return max(clock(now.Wall()+1)+lead, h.Revision+skippedRevisions)
}

// RevisionAfter is like UnusedRevision, if the keyspace that this head was saved from still exists
// and is at the revision current. No history is lost then, so the result has at most 14 digits
// unless either revision has more.
func (h *Head) RevisionAfter(current int64, now hlc.Timestamp) int64 {
	next := max(h.Revision, current) + skippedRevisions
	if next > MaxShortRevision {
		return max(next, h.unusedOn(microsClock, now))
	}
	// The clock adds a margin for a copy under another name, whose original is still being written.
	return max(next, shortClock(now.Wall()+1))
}

// FromLostHistory reports whether a client's revision is in microseconds, although the keyspace has
// continued on the short clock to the revision current. The keyspace's name then began to use
// microseconds in the very history that was lost, and a watch from there would wait forever.
func FromLostHistory(revision, current int64) bool {
	return current >= shortClock(shortEpochMillis) && current <= MaxShortRevision &&
		revision >= microsClock(shortEpochMillis) && revision < 1<<53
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

package kv

import (
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// The messages of a parallel commit. client/core/txn_parallel.go has the safety argument.
//
// The coordinator sets FlagStage on all lock requests, and lists the others in the anchor's. A
// leader that has stored the flag responds with the Count Staged.
//
// A decide request without FlagCommit or FlagForce does not abort a transaction whose anchor has a
// staged lock. It fails with CodeLocked and the Count Staged. Rows then has the anchor and the
// listed keys, and Timestamp is that of the anchor's lock response.
//
// VerbQueryLock advances the clock to its Timestamp, like a read. If the key has a staged lock of
// the transaction, it repeats the response to that lock request. Otherwise its Count is 0.

// Staged is the Count of a response about a staged lock.
const Staged = 2

// MaxStagedParts limits the lock requests of a parallel commit, and so the size of its list.
const MaxStagedParts = 64

// StagingWindow is how long after the anchor's lock another lock still counts for a parallel
// commit. It is part of the stored format: all nodes and clients must use the same value.
const StagingWindow = 250 * time.Millisecond

// StagingLimit returns the highest timestamp at which a parallel commit can take effect, given the
// timestamp of the anchor's lock response.
func StagingLimit(anchor hlc.Timestamp) hlc.Timestamp {
	return hlc.New(anchor.Wall()+StagingWindow.Milliseconds(), 0)
}

package kv

// The messages with which additions of different transactions share a counter's lock.
// ranges/txn_counter.go has the protocol. Clients send them from version.SharedLocks on.

const (
	// FlagShare, on a lock request, asks for shared locks on the keys of its unconditional
	// additions. On an atomic batch or a commit request, it allows the response SharedCounter.
	FlagShare = FlagCommit
	// FlagJoin marks a lock request that follows the response SharedCounter.
	FlagJoin = FlagDone
)

// SharedCounter is the Count of a CodeCrossRange response to a request that adds to a counter with
// shared locks. The client should lock the keys instead, which does not wait for those locks.
const SharedCounter = 1

// MetSharedCounter reports whether the response is SharedCounter.
func (r *Response) MetSharedCounter() bool {
	return r.Code == CodeCrossRange && r.Count == SharedCounter
}

// CannotShare is the Count of a CodeLocked response to an addition that needs an exclusive lock on
// a counter with shared locks.
const CannotShare = 3

// CannotShare reports whether the response is CannotShare.
func (r *Response) CannotShare() bool { return r.Code == CodeLocked && r.Count == CannotShare }

// ReserveAdd is like ReserveBlind for a key that the transaction adds to with FlagShare. It blocks
// neither blind writes nor shared locks.
const ReserveAdd = 3

// Shareable reports whether the op is an addition that does not depend on the counter's value.
func (o *Op) Shareable() bool { return o.Add && o.Expect == ExpectNothing }

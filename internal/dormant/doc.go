// Package dormant keeps track of the replicas that are not in memory, and lets a node read them
// without an election. Package ranges unloads and loads replicas (ranges/dormant.go).
//
//	mark.go     what remains of a replica, on disk, in memory and in reports
//	set.go      a node's marks, by key and by range ID
//	due.go      the marks whose ranges have work to do at a later time
//	confirm.go  the comparison of marks with the other voters
//	follow.go   the position of a watch on dormant ranges
//
// # What a mark means
//
// A replica with a mark of term T has applied the last entry that the leader of T will ever append,
// and has neither voted nor appended in a later term. It gives up the mark before it does: first in
// memory, and then in the journal, ahead of any vote. A crash can therefore bring a mark back only
// if no vote was sent. The range and the term identify a mark, since a leader sleeps once.
//
// # Why a confirmed mark can be read
//
// A mark is confirmed at a timestamp ts if a majority of its voters, this node included, held it at
// some moment after their clocks had reached ts. The replica then has every version at or below ts
// that the range will ever have:
//
//   - It has everything up to the end of term T, and no transaction has a lock there.
//   - The first leader of a later term has the mark's configuration, because no entry follows the
//     mark's last. It needs the vote of one of that majority.
//   - That voter votes only after it has dropped the mark, so its vote is stamped at or above ts.
//     This holds across a restart, which begins at the clock's durable bound.
//   - A leader writes above the stamps that it has received (docs/internals/leases.md, R9f and
//     R9i), and so do all leaders after it.
//
// A read that takes a new timestamp from the clock and then has the mark confirmed at it is thus
// linearizable: the clock is above all versions in the replica, and no later leader had been
// elected when the read began. It must check that the node still holds the mark after it has opened
// its iterator, because a loaded replica may change the data. No step depends on the passage of
// time. test/models/dormant checks the argument exhaustively within small bounds.
//
// An expiry acts like a version that the replica lacks, so a mark cannot be read from its ExpiryDue
// on.
//
// # One round trip for all marks
//
// A node does not ask about each mark for each read. It remembers which peers have agreed to a
// mark, and each reply lists the ranges that the peer has loaded since the previous one. A reply
// therefore confirms, as of its request's timestamp, all marks to which the peer still agrees. If
// the peer has restarted or cannot list that far back, all its agreements lapse.
//
// # Concurrency
//
// A Set is safe for concurrent use. It starts no goroutines, and calls Config.Want and Config.Live
// with its lock held, but no other callback.
package dormant

// Package ranges implements ranges and their replicas on top of package multiraft: routing, request
// evaluation, apply, transactions, watches, splits, merges, membership changes and recovery.
//
// # Where to look
//
//	table*, replica.go       a node's replicas, routing, published state
//	submit.go, verbs.go      request validation and dispatch
//	write*                   evaluation, write IDs, counters, range deletion
//	write_blind.go           puts without a disk lookup; write_recount.go corrects their estimates
//	single_use.go            requests that several nodes may deliver, and only one applies
//	write_ingest.go          pages of bulk loads; read_export.go reads pages for backups
//	write_admission.go       admission control and backpressure, full disks
//	proposal.go, apply.go    proposing and applying log entries
//	read*                    lease reads, ReadIndex reads, the row cache
//	read_quiet.go            the check that makes a read of many ranges strictly serializable
//	read_many.go             one request for many keys and spans of the node
//	txn_hold.go              holds, with which such a read pauses its writers once
//	read_follower.go         follower reads, based on closed_timestamp.go
//	read_view.go             the iterators of a batch of reads; gets that skip the memtables
//	gaps.go                  scans that seek past runs of deleted keys
//	txn*                     two-phase commit: txn_prepare.go, txn_decide.go, txn_staged.go
//	txn_counter.go           additions that share a lock; txn_share.go admits other requests
//	keyspace*                etcd keyspaces and their procedures
//	session*                 expiry of sessions and etcd leases
//	expiry*                  per-key expiry: visibility, the leader's index, deletion
//	watch*                   watches, the change buffer, catch-up
//	split*, merge*           splits by size and load, merges
//	membership.go            membership changes
//	snapshot.go              admission of incoming snapshots
//	mode*                    the cluster's mode, and prefixes that a restore has closed
//	dormant*                 replicas that are not in memory
//	handover.go              moving all leaders off a node
//	diverged*                split-brain detection, loss-of-quorum recovery
//	consistency.go           background comparison of replicas
//	gc*                      garbage collection and what holds it back
//	maintenance.go           periodic work
//	load.go, report.go       load measurement, reports to the placement driver
//
// The subpackages descriptor, latch, logentry, procedure, protect and splitkey do
// not depend on this package. References such as (R9) name rules in docs/internals/leases.md.
//
// # Structure
//
// A Table holds all replicas on a node and routes each request by key to a Replica. A write takes
// this path:
//
//	Submit ──► prefetch (caller's goroutine, may read from disk)
//	             │
//	             ▼ Group.Enqueue: on the group's Raft worker from here on
//	admission ──► latches ──► evaluate ──► open entry ──► Flush: one proposal per pass
//	                                                        │ Raft
//	Applied: publish state, answer, release ◄── Apply: stage into a batch
//
// A lease read runs on its caller's goroutine (read_lease.go). It goes to the Raft worker only if
// it may conflict with a write or the lease is not held.
//
// Replica.state is an immutable value behind an atomic pointer, holding the descriptor, applied
// index, statistics and leadership. Only the Raft worker stores it; any goroutine may load it.
// Latches order conflicting requests, and atomic counters (stripes and inFlight, in read_cache.go)
// expose the writes in flight to other goroutines.
//
// # Goroutines
//
// The package starts no goroutines, although the row cache library runs one until Close. Submit,
// SubmitBatch, RunCommand and Split may be called from any goroutine and never wait for another
// one, but Submit may read from disk for a write or a get. Everything that modifies a replica runs
// on its group's Raft worker, as a task or a multiraft.StateMachine method. Disk-heavy work (scans,
// split key selection, split statistics, garbage collection) runs through Config.Execute and its
// variants, and returns to the worker as a continuation. The table's lock is a leaf lock: it is not
// held during callbacks or commits, though tombstones are read and groups are added under it.
//
// # Invariants
//
//   - The spans of a node's initialized replicas overlap neither each other nor the placeholder of
//     another range's snapshot.
//   - A leader evaluates nothing until it has applied an entry of its own term. Every version that
//     it writes is above its low-water mark, above every earlier read (all timestamps come from one
//     clock) and above the key's newest version.
//   - A write evaluated in term T takes effect in term T or never: the header carries T, and apply
//     rejects an entry logged in another term.
//   - A write's ID is looked up before evaluation: in recentWrites if its floor is at or above
//     memFloor, and otherwise on disk as well.
//   - A range's size, version count and fingerprint are exact. Its other statistics are exact
//     unless they are marked as estimated, and then its leader has a recount queued.
//   - A write is announced before it takes its timestamp, and retracted after its effects, or the
//     loss of leadership, are published.
//   - A read fixes its timestamp and advances the clock to it before it checks the lease or starts
//     a ReadIndex. It waits for writes in flight at or below that timestamp, opens its iterator,
//     and then rechecks the bounds, the GC threshold and that the replica exists. Its linearization
//     point is when the timestamp is fixed. Only a keyspace query skips the wait: it is ordered
//     before the writes in flight, unless one may be committed (read.readBelowWrites).
//   - Keys are reported as quiet since a stamp only if this node has served them since then, and no
//     write, lock or expiry has touched them (read_quiet.go).
//   - Apply depends only on the entry and the applied state, so every replica accepts and rejects
//     the same entries.
//
// # Splits and reads
//
// A split blocks reads of its range from before it is proposed until it completes on this node.
// Only reads that have already passed the latches, or the check of inFlight.splits, continue. Their
// timestamps are at or below the stamp of the frames that carry the split entry, so every later
// leader of the right half writes above them. A scan page therefore cannot miss a write to the
// right half below its timestamp.
//
// # Merges
//
// A range L absorbs its right neighbor R. Both must have voters on the same nodes, no other
// replicas, and their leaders on one node. Two Raft groups cannot decide atomically, so L's log
// decides and R's log follows. The merge state is a mark (metapb.MergeMark) in both descriptors,
// and every mark change raises the generation.
//
//	        L's log                    R's log
//	   1    mark: intended, R, at g
//	   2                               mark: frozen, L, g   (index F)
//	   3                               barrier
//	   4    absorb R, frozen at F
//	or 4'   mark: aborted
//	   5'                              no mark: thawed
//	   6'   no mark
//
// After step 1, L neither splits nor changes its membership, so the replicas of both ranges stay on
// the same nodes. After step 2, R serves no reads or writes, on any replica or in any term, until
// it is thawed. The barrier entry of step 3 is proposed once the freeze is applied. A replica that
// has the barrier on disk also has a durable commit index of at least F (multiraft, stageAppend).
// The leader waits until every replica has the barrier. From then on each replica can apply F on
// its own, even after a crash, so R's group may be removed. Steps 4 and 4' both require generation
// g, so whichever comes first in L's log wins. A leader of L that finds an intent which it is not
// driving aborts the merge. This happens after a leader change, a restart or mergeTimeout.
//
// On each node, the absorb entry blocks L's apply loop until the local replica of R has applied F.
// One batch then gives L the combined bounds, statistics and fingerprint, and gives R the highest
// tombstone. The table extends L and drops R atomically. R's group is then removed, followed by its
// records.
//
// All reads of R are below the clock of the node that leads both ranges: its own reads trivially,
// and those of earlier leaders by the lease rules. That node proposes the absorb, so the stamp of
// every frame that carries it, and hence the clock of every later leader of L, is above those
// reads. L's leader does not have R's write IDs in memory, so it raises its memFloor.
//
// R thaws only if the local replica of L shows that this particular merge was aborted. L keeps that
// mark until its leader sees that R has thawed or has passed the generation at which it could
// freeze, so any leader of R finds the mark.
//
// A replica of R that missed the merge keeps its data until the local replica of L absorbs it, by
// log or by snapshot, or is itself removed. Only then does it accept a removal notice from other
// nodes (Replica.removable).
//
// If R is a removed keyspace, the absorb entry deletes its rows (keyspace_reclaim.go).
//
// # Transactions
//
// Clients coordinate cross-range transactions with two-phase commit. Each range prepares by writing
// locks. The first commit or abort record in the anchor range's log decides the outcome, and the
// other ranges then resolve their locks. Leaders resolve transactions that their clients abandoned.
// In a parallel commit, staged locks already imply the outcome (txn_staged.go). txn.go has the
// rules for locks and reads.
//
// # Keyspaces
//
// An etcd keyspace is a single range that only procedures write (package procedure). Procedures run
// on the Raft worker in log order and see the uncommitted rows of their predecessors, so a
// procedure is answered only after those are applied. A procedure that scans much runs exclusively,
// off the worker, once no write is in flight (keyspace_scan.go).
//
// # Sessions and etcd leases
//
// The leader keeps the deadlines in memory and expires them in batches. Checkpoints in the log pass
// the remaining time to the next leader.
//
// A range's leader checkpoints its 65,536 nearest session deadlines every 10 seconds, plus 10 for
// every 16,384 sessions. After its failure, a session that had gone 20 seconds without a keep-alive
// resumes from the last checkpoint. Other sessions may get their full TTL again, as do sessions
// that a split or merge moves to another range, and etcd leases whose next renewal was due within
// that interval, plus 2 seconds, of the failure.
//
// # Per-key expiry
//
// A version with an expiry counts as deleted at all timestamps from then on (expiry.go). The leader
// writes the tombstone soon afterwards, for watchers and garbage collection (expiry_sweep.go).
//
// # Watches
//
// The leader of a watched range keeps its recent changes in a change buffer, sorted by version. All
// watches share the buffer and read older changes from the store. In a range without watches, a
// write pays one nil check. A change is delivered once its timestamp is closed. A change of leader
// or bounds ends the watches, and clients resume from the version that they reached. The buffer
// outlives its last watch by bufferLinger.
//
// # Divergence
//
// If a disk rollback loses committed entries, the affected replicas halt and keep their data until
// an administrator chooses a survivor. See diverged.go.
//
// # Limits that clients do not see
//
//   - Leaders keep 1 to 2 s of recent writes in memory, within 8 MiB per range and 64 MiB per node.
//     Beyond that, more writes read from disk.
//   - A batch of reads has 8 scans, or as many as begin within 2 ms. Gets take priority.
//   - A keyspace whose keys are being counted keeps 1 MiB of creations and deletions to update its
//     cached counts. Beyond that, the next request for an older count scans the keys.
//   - An estimated key count is exact again about a minute after the puts end, plus two minutes for
//     each GiB of such ranges that the node leads. A node that stays busy recounts at most 2 KiB
//     per write.
//
// # Rejected alternatives
//
//   - A goroutine or timer per replica costs memory, and CPU time while idle.
//   - Evaluating on followers would let replicas diverge when their binaries differ.
//   - Reproposing a write at a new index could apply it twice. Instead, the client retries and the
//     write ID deduplicates.
//   - Delaying the response after leadership is lost until the outcome is known would be an
//     unbounded wait. The caller is told that the outcome is unknown.
//   - Marking blind puts in the log or in their versions would need a new format, and so prevent
//     rolling a node back to the previous release.
//   - A mutex or a copy of the latches for lease reads is unnecessary, since counters suffice.
//   - Latches for readers' holds would order them by arrival, in which they deadlock across ranges.
//   - Timing every request costs a system call, and computing every range's load makes idle ranges
//     expensive (load.go).
//   - Caching a lease's expiry: see package multiraft.
//   - Creating a replica whenever a message for it arrives would resurrect removed replicas. Only
//     bootstrap, splits, snapshots and persistent vote requests (split_vote.go) create them.
//   - A merge decided by both logs fails if either group loses its leader in between.
//   - Putting R's statistics in the absorb entry would hide differences between replicas.
//   - A stored index of expiries would double the writes of expiring keys, and add a key space to
//     snapshots, splits and merges. Expiring a key only by its tombstone would make reads wait for
//     a backlog of deletions.
//   - A buffer per watch would grow with slow watchers. Handing watches over in splits and
//     transfers would need a code path for each, and clients must be able to resume anyway.
package ranges

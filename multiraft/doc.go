// Package multiraft runs many Raft groups on one node. It knows nothing about keys.
//
// # Workers and passes
//
// A Host drives all of a node's Raft groups. Each group is assigned to one Raft worker, by range ID
// modulo the number of workers. A worker has an inbox and a list of groups with pending work.
// Host.Poll, the only function that advances Raft, runs one pass of a worker. The pass drains the
// inbox, steps messages, runs tasks, ticks, and flushes the state machines. Then, for all groups
// with work together, it collects the Readys, sends the messages that need not wait for a sync,
// writes all log entries and hard states in one batch whose sync overlaps later passes, and applies
// committed entries in one unsynced batch. (Busy followers briefly batch their applies; see
// backlog.go.) In production one goroutine per worker calls Poll; the simulator calls it from its
// event loop.
//
// # Concurrency
//
// All of a group's state, including its RawNode, log and StateMachine, belongs to the goroutine
// that polls its worker. Any goroutine, including a worker, may call AddGroup, RemoveGroup,
// Receive, DeliverSnapshot, Tick, the node event methods (events.go), and a group's Enqueue,
// PrioritizeElection and ResumeApply, which only queue an inbox item. Group.Lease is also safe to
// call anywhere, since it reads published state. One further goroutine per worker calls
// CompleteSync.
//
// # Invariants
//
//   - A response to a MsgStorageAppend (an acknowledgement or a vote, local or remote) is delivered
//     only after everything that the worker wrote before it is durable, and a worker's responses
//     are delivered in order. In-flight syncs therefore form a FIFO queue. An append that carries
//     only responses also waits in that queue, or it would acknowledge entries that are not on disk
//     yet.
//   - A change of term, leader or role reaches the StateMachine before any message from the same
//     Ready is sent (Group.publish).
//   - A proposal enters the log in the term that the StateMachine knows, or not at all
//     (Group.Propose checks the RawNode's own state).
//   - A read is confirmed only by a ReadIndex issued after the read arrived, and only by a leader
//     that has applied an entry of its own term. The second condition matters with a single voter:
//     the library then answers from its commit index, which can regress in a restart, because a
//     change to the commit index alone is not written.
//   - The log is truncated at or below Raft's applied index, in the batch that writes that index or
//     a later one. Both go through one journal, so no crash keeps the truncation and loses the
//     state (truncate.go).
//   - A replica that a live promise binds to a leader neither votes nor campaigns, except in a
//     transfer that this leader started.
//   - A lease is published only while this replica is leader, has applied an entry of its term, and
//     has not started a transfer in that term. It is withdrawn before any message that reveals its
//     end is sent.
//   - A replica with a configuration change on disk knows, after any crash, that the previous
//     change is committed (logwrite.go). It therefore never campaigns in a configuration that is
//     two changes behind one in force.
//   - A replica reports a configuration change as committed to its leader only once that fact is on
//     its disk (confchange.go).
//   - A worker does not wait for the disk to read old entries for a follower, unless a background
//     read has failed (catchup.go).
//   - No append or apply runs for a group while it installs a snapshot.
//   - Passes are deterministic: the result depends on neither map iteration order nor clocks.
//
// # Backpressure
//
// budget.go lists all limits and what happens when each is reached.
//
// # Leases, quiescence and elections
//
// docs/internals/leases.md describes the lease protocol, and package nodelease manages the promises
// between nodes. This package implements the per-group parts:
//
//	lease.go            leader side: the state published for reads (R1, R5, R8)
//	lease_follower.go   follower side: the bound leader and refused votes (R2, R6, R7)
//	quiesce.go          which groups are ticked; quiescent groups are on no list
//	steady.go           which heartbeats and commit indexes a busy leader omits
//	rest.go             when a busy leader stops ticking before its followers know of a commit
//	transit.go          whether an append is slow or lost
//	elect.go            which replica campaigns, and when
//	elect_term.go       randomized terms
//	events.go           node events, delivered to a few groups per pass
//	removal.go          queries about removal and about a leader's departure
//	held.go             messages for groups that do not exist here yet
//	sleep.go            unloading an idle group, and loading it for a message
//	sleep_log.go        the entries that a dormant replica keeps for an absent one
//	halt.go             how a halted replica announces itself
//	park.go             applies that wait for another group on the node
//	divergence.go       detection of lost committed entries
//
// Group.publish is the only place that publishes a leadership change, and Group.mayVote is the only
// place that filters vote requests. Raft ticks only leaders, and only while they have something to
// send. This package runs the followers' election timers itself, so that ten thousand groups that
// lose their leader together do not all campaign together.
//
// # Rejected alternatives
//
//   - A goroutine or raft.Node per group: it costs memory and a channel operation per message, and
//     groups could not share a sync.
//   - Waiting for the sync inside the pass: a slow disk would stop heartbeats.
//   - Pausing the worker when too many syncs are in flight, for the same reason. Instead, writes go
//     to the log unsynced, their responses wait, and one later sync covers them all. Backpressure
//     starts only when too many bytes are unsynced (logwrite.go).
//   - Holding proposals back while a sync or an earlier entry is in flight: entries carry up to
//     twice as many writes, with no measurable gain, and commits take longer.
//   - Writing the applied state only with some of the entries: it saves under 5% of a put, and
//     tables could then hold data that is ahead of their applied index.
//   - Letting the library batch ReadIndex requests: one request for all of a group's reads in a
//     pass costs only one heartbeat round.
//   - Replicating the truncated index as an entry: every truncation would cost a proposal. Instead
//     the leader piggybacks a safe index on its messages, and each replica truncates independently.
package multiraft

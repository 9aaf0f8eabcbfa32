// Package placement implements the placement driver, which decides which nodes hold and lead each
// range. It repairs, rebalances, merges and scatters ranges, enforces placement rules, and manages
// node membership, ID allocation, the cluster version and the access list.
//
//	nodes ── reports (changes only) ──► Driver ── commands, in the replies ──► range leaders
//	                                      │
//	  registry, IDs, membership, rules ◄──┘ (range 1, by compare-and-swap; package meta)
//
// docs/internals/placement.md describes the design, its cost and the rejected alternatives.
//
// # State
//
// Durable state lives in range 1 and changes only by compare-and-swap, so it stays correct even if
// two nodes briefly act as the driver during a leadership change. Everything else is an in-memory
// cache: the range directory, leaders, node liveness and running operators. A new driver reads the
// registry, requests a full report from each node, and infers unfinished work from the state of
// each range. The period during which one node is the driver is a tenure.
//
// # Decisions
//
// Checkers (check*.go) examine one range or two neighbors and plan repairs. Schedulers
// (schedule*.go) examine per-node counters and plan rebalancing. Both read the cluster model
// (cluster*.go) and return operators (operator*.go): lists of steps with a human-readable reason.
// Repairs precede rebalancing, and the ranges most at risk come first. A range with a replica on a
// failed node is not rebalanced, even before its repair is due. A large cluster limits the peers
// of each node (peers.go). Health and the repair queue are kept per replica set (cluster_sets.go),
// so the cost of a node's failure does not grow with the ranges of a set. Dormant ranges have no
// leader, and their replicas report instead (cluster_dormant.go).
//
// Each step is sent as a command in the reply to the range leader's report, and resent until a
// range report shows its effect. A command carries the generation it was planned for, and leaders
// reject stale ones, so commands may safely be lost, duplicated or delayed.
//
// # Invariants
//
//   - The generation of a key in the directory never decreases, even across gaps.
//   - A range has at most one operator, so leadership does not move while a snapshot is in flight.
//   - A halted replica is treated like one on an unresponsive node: failed immediately, and lost
//     after DeadAfter.
//   - A voter is removed only after its replacement votes and it has been demoted to a learner, and
//     never while it leads.
//   - Moving one of several voters never passes through an even voter count, and never temporarily
//     adds a voter to a failure domain.
//   - A node becomes decommissioned only when no descriptor names it and the directory has no gaps.
//   - A stalled driver does not declare nodes dead. A new tenure gives every node time to report,
//     and each stall counts for at most SuspectAfter. Repeated stalls only delay failure detection.
//   - A voter change waits if, by current information, it would remove the range's last spare
//     voter. A change that would needlessly reduce diversity is cancelled.
//   - No range stays under-replicated if a node could take a replica, even a draining node.
//   - Under a rule with isolation, no failure domain ever gets a majority.
//   - No range stays at an even voter count if an odd one is possible. When growing from one voter
//     to three, both learners catch up before either is promoted.
//   - A range backs off exponentially after a failed operator, but a learner left on an
//     unresponsive node is removed immediately. Draining ignores the cooldown that follows
//     rebalancing, and the backoff after a transfer that took effect although it had failed.
//   - A flapping node waits exponentially longer before it receives leaders.
//   - Every balancing transfer lowers a sum of squares, so balancing terminates in any order.
//   - Whether a replica should move depends on the cluster, not on the driver's memory of it.
//
// # Threads
//
// The package starts no goroutines. The owner calls every method, and runs every KV callback, on
// one goroutine. The owner also supplies the time, which must be monotonic.
//
// # Removed keyspaces
//
// The range of a removed etcd keyspace is merged into its left neighbor whatever their sizes, after
// a minute (in an offline cluster, after --gc-window), once every backup has recorded the removal.
// The range stays if its revision is ahead of the clock in microseconds, or if it would have to
// move while a rule still names the keyspace.
//
// # Shedding old versions
//
// Old versions are about to fill a prefix if they take half of the room that its live data leaves,
// and at the rate of its writes it would reach 90% of its quota within a minute
// (quotas_history.go).
//
// # Rejected alternatives
//
//   - A second consensus group or an external service. It would have its own failure modes and
//     bootstrap.
//   - Persisting the directory. It duplicates the ranges' logs, and keeping it consistent costs
//     more than one full report.
//   - Polling nodes for their ranges. The work would grow with the number of ranges.
//   - Persisting operators. Range reports already show their progress.
//   - Adding the new voter before removing the old one. The range would briefly have an even voter
//     count, possibly with two voters in one zone.
//   - Waiting for a lost zone by default. A range with two voters is one failure from
//     unavailability, and replicas spread out again automatically. Rules can opt in with isolation.
//   - Choosing surplus voters one at a time. A greedy choice can leave a set that needs two more
//     moves.
//   - Disjoint groups of nodes instead of overlapping copysets. A group whose zones differ in size
//     cannot fill its nodes evenly, and one lost node causes that.
//   - A fixed table of copysets. It has fewer distinct sets. But they share at most one node, so
//     most moves copy a whole range three times.
package placement

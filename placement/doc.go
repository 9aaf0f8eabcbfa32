// Package placement decides which nodes hold and lead the ranges.
//
//	nodes ── reports (facts by change) ──►  Driver ── orders, in the replies ──► leaders of ranges
//	                                          │
//	   registry, ids, standings, rules ◄── KV ──┘   (range 1, by compare-and-swap)
//
// # State
//
// The registry of nodes, the blocks of ids, the cluster version and the settings of people
// (standings of nodes, rules, a pause) are stored in range 1, under kv.SystemPrefix, and only
// change by compare-and-swap (keys.go). So they are correct regardless of how many drivers
// consider themselves active: the driver runs on the node that leads range 1, and during a change
// of leadership two nodes may believe that they do. Everything else is a cache in memory: the
// directory of ranges, their leaders, the live nodes, the running operators. A new driver starts
// with an empty cache, reads the registry, requests one full report from each node, and recognises
// from the state of each range what an earlier driver has left half done. Operators are never
// stored.
//
// # Decisions
//
// The cluster is a value (cluster.go). A checker examines one range (check.go, repair.go) or two
// neighbours (check_merge.go), a scheduler examines counters (schedule.go). Both are pure
// functions from that value to operators, and write nothing. An operator (operator.go) is a list
// of steps (steps.go) with a reason as text. A step knows its order, when it is finished, what can
// prevent it, its timeout and its effect, which counts into the load that the next decision sees.
//
// What a range needs comes before improvements, and first comes what the next failure would stop:
// lost or missing copies, then superfluous copies, copies on nodes that are being decommissioned,
// and copies that the rule of the range (package rules, ruling.go) does not allow where they are.
// A copy moves in three steps: a learner, a snapshot, and one joint change that gives the vote of
// the old copy to the new one.
//
// Orders travel in the replies to reports, to the node that leads the range. They carry the
// generation for which they were made, and are sent again until a fact shows their effect. A
// leader refuses an outdated order. So an order may be lost, duplicated or late without harm: only
// facts advance an operator.
//
// # Invariants
//
//   - For each key, the generation in the directory never falls, even if there are gaps
//     (directory.go): an old fact changes nothing.
//   - A range has at most one operator. While it runs, nothing else is planned for the range, so
//     leadership does not move while a snapshot is in flight.
//   - Placement treats a copy that has halted on a live node like one on a silent node: as failed
//     at once, as lost after DeadAfter (halted.go).
//   - A voter is only removed after it has become a learner, never while it leads, and only after
//     its replacement votes.
//   - A move never passes through an even number of voters, and no place holds more copies during
//     the move than before and after it.
//   - A node is decommissioned when no descriptor names it while every key is in a known range:
//     then nothing on it is needed.
//   - A time in which the driver did not run never makes nodes dead. A new tenure gives every node
//     time to report. Of each time that a running driver missed, at most SuspectAfter counts
//     against a node, and only a part of that against a live one. A driver that misses time again
//     and again still detects dead nodes.
//   - A change of votes waits if it would cost a range its last spare copy, judged by what is known
//     at that time and not when it was planned. A change that would bring copies closer together
//     than necessary is cancelled (check_guard.go).
//   - No range stays below the replication that its nodes allow: if there are no other nodes, a
//     draining node also gets a copy.
//   - Under a rule with isolation, no place ever gets a majority, whatever is lost.
//   - No range stays at an even number of voters if an odd one is possible: two voters tolerate no
//     failure, and have one more that can fail. To grow from one to three, both learners catch up
//     before the first is promoted.
//   - After an operator has failed, its range rests for a while, longer each time. Operators that
//     empty a node do not wait for the rest that follows a move for balance. A learner that the
//     operator has left on a silent node is removed at once.
//   - A node that fails repeatedly waits longer each time before it gets leaders.
//   - Every transfer of a leader lowers the sum of the squares of the leader counts (the difference
//     is at least 2). So balancing ends, in any order.
//
// # Cost
//
// The cost grows with the number of changes. A fact updates the counters of the nodes that it
// names. Ranges that need something are on a list, and others are never examined. When a node
// changes its phase (live, silent, dead), its ranges are reviewed, a part with every step if there
// are many: a whole zone may fail at once. When rules change, or their effect on the nodes, all
// ranges are reviewed, also a part with every step (sweep, ruling.go). The loads that a million
// new leaders report are also applied in parts (settle, load.go). A dry run of rules examines all
// ranges, in slices between other work (preview.go). Operators are found by the node whose report
// they answer. A step in a quiet cluster compares a few numbers and returns.
//
// # Threads
//
// None. The owner calls every method on one goroutine, and the callbacks of KV must run on that
// goroutine, too. There is no clock: the owner passes the time, which must be monotonic and may
// have any origin.
//
// # Rejected
//
//   - A second consensus group or an external service for the state of placement: it would have
//     failures and a bootstrap of its own.
//   - Persisting the directory: it is a copy of what the logs of the ranges say, and keeping a copy
//     consistent costs more than one full report.
//   - Polling nodes for their ranges: the work would grow with the number of ranges.
//   - Persisting operators: the facts already show their state.
//   - Adding the new voter before removing the old one: in between, a range would have an even
//     number of voters, perhaps two of them in one zone.
//   - Waiting for a lost zone instead of replacing its copies, unless a rule isolates: a range with
//     two voters is one failure from stopping, and copies spread out again by themselves.
//   - Choosing the voters to remove one after the other: the best first choice may leave a set that
//     needs two more moves.
package placement

// Package sim runs the production placement.Driver against simulated nodes in virtual time.
//
//	script ──► World ──► nodes (disk, network, CPU) ── reports ──► placement.Driver
//	             │         ▲                                             │
//	           trace       └────────── commands, in the replies ─────────┘
//
// # Model
//
// Nodes have a locality, a disk, CPU cores, and a snapshot bandwidth in each direction. Ranges have
// a span, a size, a leader, replicas, and a load derived from workloads. Like real ranges, they
// reject stale generations, change voters through a briefly visible joint configuration, promote
// only caught-up learners, refuse to demote their leader, split by size and load, and report
// changes within a second. Reported load decays over ten seconds and restarts from zero on a new
// leader, which is the hardest case for schedulers.
//
// A snapshot waits for a slot at both ends, runs at the lesser of the sender's and receiver's
// bandwidth share, and restarts if the sender fails. A range with a quorum elects a new leader
// after 400 ms. The leader of range 1 runs the driver, whose key-value store is a map that is
// available while range 1 has a leader.
//
// The Raft log (a restarted voter catches up in one second), duplicated or delayed messages, and
// individual client requests are not modeled. The tests of package placement and test/sim cover
// those.
//
// # Invariants
//
// Every replica change must preserve a live quorum, must preserve the ability to lose one more
// node, and must not give a zone a majority if there are enough zones. invariants.go lists the
// exceptions. After convergence, the driver's directory must match the true state.
//
// # Minimum work
//
// The mark command computes how much a perfect scheduler would move to balance the nodes exactly,
// and scripts compare the actual moves with that. A scheduler that stops within its slack may move
// slightly less.
//
// # Scripts
//
// Each file in testdata is one scenario: commands, each followed by its trace of placement
// decisions. "go test -run TestScenarios/NAME" runs one, and -update rewrites its trace.
// TestTurmoil generates scenarios from seeds (-turmoils, -turmoil). With -placement.long,
// TestAMillionRanges measures a driver with 1,000 nodes and a million ranges.
//
// # Threads
//
// A World belongs to one goroutine, and worlds share nothing. The same seed gives the same trace.
//
// # Rejected
//
//   - An event queue instead of ticks: shared bandwidth changes with every event, and idle 50 ms
//     ticks are cheap.
//   - A simplified driver: the goal is to find bugs in the real one.
package sim

// Package sim is a deterministic simulator that runs a whole cluster in one goroutine. It runs
// production code (storage, Raft, leases, ranges, placement, clock agreement, peer handshakes,
// replica checks and the client) against simulated networks, disks and clocks. The seed determines
// the trace exactly, so one command replays a failure.
//
// # How it works
//
// Everything that runs on a goroutine in production is an event here: a Raft worker's pass
// (Host.Poll), a completed log sync (Host.CompleteSync), a tick, a frame's arrival, a read job, a
// snapshot installation. Events are ordered by virtual time and sequence number. Each concern
// (network, disk, clocks, workload, nemesis) has its own random stream, so that changing one does
// not affect the others.
//
// Stores are opened with Simulated, so a sync is an event that takes the disk's latency. A crash
// keeps the synced data. Some crashes also keep a torn part of the journal's next write (crash.go).
//
// The seed chooses any combination of these features (Derive): a shared keyspace, removals of
// keyspaces, short TTLs, changes of mode, single-use IDs, a continuous backup and a queue.
//
// The production placement driver runs on every node, and its commands interleave with the
// nemesis's. The seed decides whether machines are in zones, ranges have five replicas, nodes are
// declared dead within seconds, small ranges merge, hot ranges split, and a new machine replaces an
// old one. Simulated administrators request merges, moves, transfers and scattering, drain nodes,
// change rules and pause placement (admin_ops.go). The nemesis also starts merges itself and
// injects faults during them, mostly just after a range freezes (merge.go). Some runs add faults
// that target a step of a commit (targeted_fault.go): a stalled coordinator, a request that arrives
// after its stream broke, a split, a leader change, a stale leader, or a partition between two
// ranges.
//
// # What is checked
//
//   - Always: each range has at most one leader per term, and no assertion in the product fails.
//   - After every relevant event: no two nodes hold a range's lease; no lease outlives a commit in
//     a later term; no hybrid clock leads all wall clocks by more than restarts can explain.
//   - After every Raft worker pass: the newest applied descriptors cover the keyspace without gaps
//     or overlaps; each generation has one descriptor; an absorbed range was frozen for that merge
//     and does not continue (tiles.go).
//   - On every read and write: a frozen or absorbed range serves nothing; no leader writes at or
//     below a read of the same keys that it or a predecessor served, even across splits; a get sees
//     every put acknowledged before it arrived and every put at or below its timestamp; an
//     acknowledged write is above its floor and not above its node's clock.
//   - Every few hundred milliseconds: a node's replicas do not overlap; replicas at the same
//     applied index have the same fingerprint, statistics and descriptor; for a sample, these match
//     a recount of the data.
//   - Watchers, which pause, stop and resume at random, receive every change exactly once and in
//     order, and receive only changes that exist (watcher.go).
//   - At the end: registers are linearizable (porcupine, where Unknown is a failure); scans never
//     saw half of an atomic pair; every acknowledged insert exists exactly once; counters equal the
//     acknowledged increments plus at most the unknown ones; ranges cover the keyspace; all
//     replicas agree.
//   - Cross-range transactions, and single operations on the same keys, are strictly serializable
//     (package history) and atomic, and their reported outcomes are correct. So are scans and
//     GetAll, and an expiry counts as a write. A transaction's versions are above those it read.
//     Its outcome is unknown only at its deadline, or if its records may have been garbage
//     collected. Transactions never deadlock, and a commit record outlives its locks
//     (lockcheck.go). No lock or commit record remains soon after healing. Counters equal the
//     committed additions (txn_counters.go), and keys with one TTL have one expiry (txn_expiry.go).
//   - A view has every write that was acknowledged or read before it began. A read-only transaction
//     does not fail for contention, and holds do not deadlock (holdcheck.go). The flag -sim.reads
//     selects short runs that check only this item and the previous one (focus.go, scenes.go).
//   - The flag -sim.additions selects such runs with hot counters (additions.go). Each version of a
//     counter is exactly its predecessor plus the additions that committed at its timestamp, and
//     an addition is refused for an overflow only if the counter's value explains that.
//     Without faults or other operations, no addition conflicts.
//   - Backups (Options.Backups): no recorded checkpoint is ahead of the log in the target, and no
//     GC threshold is ahead of the checkpoint. The log holds exactly the committed versions, the
//     state at random moments equals theirs, and a hole in the log is refused (backup_check.go).
//   - Spans (Options.Spans): a scan that reads ahead, in either direction, skips and repeats no
//     key, and an interrupted range deletion leaves no hole (spans.go).
//   - Queues (Options.Queues): a scan behind deleted keys misses no item, and gives the same result
//     when it is repeated (queue.go). An etcd transaction's scan sees all earlier ones
//     (etcd_scan.go).
//   - Modes: a stopped range writes nothing but the deletions of expired keys (mode.go).
//   - Liveness: after healing, every call completes and every range has a leader within a bounded
//     time.
//   - Placement: a few minutes after healing no operator is running; every range has the voters
//     that its rule requires, on allowed nodes; no zone has an avoidable majority; draining nodes
//     lead nothing; a decommissioned node has no replicas; every replica is listed in its range's
//     descriptor.
//   - Quiescence: without load no group ticks and no Raft message is sent, every leader holds its
//     lease, and all replicas have applied the same entries.
//
// # What is simulated
//
// Node support has its own links, which are cut and which lose, delay, duplicate and reorder frames
// independently of Raft's. A frame may arrive after both nodes have restarted. Lease clocks drift
// by up to 2.5%. Wall clocks are stepped by milliseconds to minutes, and smoothed as in package
// osclock. A machine may freeze along with its clocks. A read may be suspended between its steps
// (ranges.Config.Pause).
//
// The simulator supplies its own transport and timers. In particular, the timing of support
// requests (support.go) and the reports to placement (control.go) mirror package server without
// sharing its code. The handshake runs only with Options.Rollbacks, and the periodic clock poll
// only with Options.ClockPolls. With Options.Corrections, all wall clocks are also set forward and
// back together, and no key may expire early (clock_correction.go).
//
// Backup agents run the production log writer, base plan, watch, export and format, in loops that
// mirror package agent (backup_agent.go). They are killed and overlap, and the target loses
// requests and responses. New timelines, pruning and restores are not simulated.
//
// CPU time is not simulated, so load is measured in operations. If a rule requires a replica on a
// draining node, the range may wait for that node.
//
// The row cache is the real one. Its library has its own goroutines, so the simulator waits for
// them before each step of a read.
//
// Raft draws its election jitter from crypto/rand. The tests seed that with testing/cryptotest, so
// a process runs one seed at a time.
package sim

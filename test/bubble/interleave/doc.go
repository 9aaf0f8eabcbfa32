// Package interleave searches the interleavings of goroutines for stale reads and lost writes. The
// simulator runs a cluster in one goroutine, and the race detector finds only unsynchronized
// accesses. Neither finds two atomic operations in the wrong order.
//
//	make interleave LENGTH=10m FIRST=1
//
// # How it works
//
// Command instrument adds a point before each lock, after each unlock, and around atomics, channel
// operations, go statements, and calls of the clock and the storage engine. Its overlay leaves the
// checkout unchanged. Without the overlay, these tests skip themselves.
//
// Each seed starts a cluster in a bubble, and chooses its size, clock offsets and faults, and
// whether it collects garbage or has dormant ranges (cluster_test.go). It then runs bursts of
// operations on a few keys, during which ranges split, merge and move. The bursts take each pair of
// a way to write and a way to read in turn (burst_test.go). In each burst, random points pause the
// goroutine that reaches them, mostly for 0.1 to 20 ms (schedule_test.go). Package history then
// checks all results against all versions of the keys.
//
// Three things make the search effective:
//
//   - Each pause starts another operation, so that something uses the widened window.
//   - Many points pause once in a burst. Pausing a few repeatedly finds much less.
//   - As soon as a client learns of a new version, a random client reads the key.
//
// # Following up a violation
//
// A violation is printed with its chain of operations, and the pauses that overlapped it. A seed
// does not fix the order of goroutines, so it may not fail again. To confirm a suspect, leave out
// the other points and kinds of operation:
//
//	make interleave INTERLEAVE='-interleave.points=ranges/write_pending -interleave.kinds=txn'
//
// search_test.go has the other flags, and -bubble.log prints the nodes' logs. FLOTILLA_CANARY
// plants a bug.
//
// # Limits
//
// The search does not shrink a failure, lose unsynced writes, use TLS, change modes, or run nodes
// of another release. It changes a private table of the Go runtime; see mutex_test.go.
package interleave

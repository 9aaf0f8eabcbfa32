// Package core implements the client's routing, retries, watches and two-phase commit as a state
// machine without goroutines, clocks or I/O. Package client drives it with real streams, and the
// simulator with simulated ones. It is not part of the supported API.
//
// # Structure
//
//	Call ─► operation ─► subrequest ─► range cache ─► attempt ─► Effects.Send
//	                      ▲    └─► gate (leader unknown)  │
//	                      └── response.go ◄── Response, Lost, Tick
//
// A Call is one client operation. It consists of one subrequest (a request to one range), or of
// several for scans and range deletions: one per range of a page (scan.go, delete_range.go), and
// for a deletion first one per range or node to choose the timestamp (span.go). A subrequest is
// sent in one or more attempts, and all attempts of a write carry the same write ID.
//
// A read of several keys, and the first page of a scan, establish a strictly serializable snapshot
// in rounds, which consist of further calls (snapshot.go).
//
// After a leader fails, the client finds its successor within a round trip of the election. It
// detects a dead node immediately if the stream breaks, and within 200 ms if the node goes silent
// (link.go). It then reroutes all of that node's ranges together. Of the requests waiting for a
// range, only one probes for the new leader, every few milliseconds (gate.go). A node that is
// merely slow causes almost no extra load on the others.
//
// A watch has one segment per range. Each segment finds its leader with an ordinary call and
// resumes there (watch.go), and the core polls nodes for progress (feed.go).
//
// Transactions commit with two-phase commit (txn.go), and nodes use the same code to resolve
// abandoned ones (txn_resolve.go). Follower reads are routed in follower_read.go, and client-side
// backpressure is in window.go. trace.go records what a call sends and waits for.
//
// # Invariants
//
//  1. A call's Done runs exactly once.
//  2. A write ID (client, sequence, operation, floor) is fixed before the first attempt, and
//     changes only if no attempt can be applied (stale_floor.go). The floor is a node's clock
//     stamp, received at most StampMaxAge before the first attempt that carries it.
//  3. A write fails with a code other than UnknownOutcome only if none of its attempts can still be
//     applied: each was never sent, was rejected, or can no longer succeed (isFinal in held.go).
//  4. An older descriptor never replaces a newer one in the cache.
//  5. All rows of a scan are read at one timestamp, whose state was current during the first call
//     (snapshot.go). An unchecked scan has at least every write that was acknowledged (span.go).
//  6. Every gate has a probe, which has an attempt in flight or a finite backoff, so the
//     subrequests waiting at a gate eventually continue.
//  7. A suspect node has a ping outstanding, so suspicion always ends, either with the response or
//     with the stream.
//  8. A watch batch is complete up to its version, because every segment has received all changes
//     up to that version. A segment resumes after the last version it received.
//  9. A range deletion removes keys in key order, wherever it is interrupted (delete_range.go).
//
// # Bounds
//
//   - Cached ranges: maxCachedRanges, with clock eviction.
//   - Lookups in flight: maxLookups; further subrequests wait.
//   - Attempts of a subrequest without backoff: one round over the range's replicas, plus hintHops.
//   - Leader probes: one per range, or one for all ranges of a silent node while its peers still
//     name it as leader. At most one is sent per probeSpacing overall.
//   - Pings in flight to a node: one, plus one per PingAfter on the second stream (upload.go).
//   - Unanswered attempts per subrequest: maxAttempts. Beyond that the core forgets the oldest and
//     treats its outcome as unknown.
//   - Requests in flight to a node: its window (window.go), including cancelled ones
//     (cancelled.go).
//   - Changes buffered by a watch: watchWindow, plus minSegmentWindow per range. Progress polls in
//     flight to a node: one.
//   - Concurrent requests of a call that spans ranges: spanWindow. A round's holds, and its keys
//     that no node read serves, are sent at once.
//   - A scan's page: one node's page, plus twice maxAheadBytes.
//   - Keys that a range deletion deletes in one transaction: maxBatchKeys.
//   - The number of calls is up to the callers.
//
// # Windows of scans and deletions
//
// A scan reads one range at first, then twice as many for each page, or 8 times as many if they
// hold under 16 KiB each, up to 256. Ranges that were empty in the client's last scan count only
// toward the 256. Beyond a page's first range, it requests 64 KiB plus three times what it has
// returned, at most 16 MiB. After several ranges have taken 0.5 s more than a round trip, it
// requests only what they returned. The page ends at the first range that exceeds its share.
//
// A step of a range deletion takes 1,000 keys of one range, or 4,096 keys of 5 to 256 ranges in one
// transaction.
//
// # Rounds of a commit
//
// A refresh takes one request per range and 1,024 keys. A commit that could be parallel still takes
// two rounds with a Tx.Add, more than 64 lock requests or a lock more than 250 ms after the
// anchor's, after a missed split or a timed-out attempt, with a contended blind write or a value
// that expires during the commit, and until an upgrade is finalized.
//
// After 200 ms the coordinator sends heartbeats, so that readers do not abort a commit on a slow
// link. Each is valid for one second plus four round trips, doubling after each timed-out attempt
// up to 10 seconds.
//
// # Rejected alternatives
//
//   - Unary RPCs: they cost tens of times more CPU per operation.
//   - A connection pool per node: frames already batch requests.
//   - Waiting for more requests before sending a frame: it adds latency when the system is quiet,
//     and gains nothing when it is busy.
//   - String keys: they would be copied twice.
//   - A cache keyed by range ID: a split would need two lookups.
//   - Retries in the transport, which knows nothing of write IDs.
//   - A coordinator for scans: the leaders' stamps suffice, and need no bound on clock offsets.
//   - A fence that withholds the responses to writes, in place of a hold: it would have to wait for
//     locks, and would then deadlock.
//   - Reading ahead between a scan's calls: nodes could not charge the rows to their caller's
//     memory, and every caller would have to close its scan.
//   - A timer per call: one timer for the earliest alarm suffices (alarm.go).
//   - Trying other nodes as soon as a response is late: one busy node would overload the rest.
//   - Pings from the server: they would not test the path to the server.
//   - A frame type for pings: the stream's goroutine already responds to unknown verbs.
//   - Sending every waiting request to each replica during an election: the load would grow with
//     the number of waiting requests, at the worst possible time.
//
// The package is deterministic: the same calls, times and random numbers produce the same effects.
// Map iteration order never affects the result.
package core

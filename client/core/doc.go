// Package core is the routing and retry logic of the client, as a step function without
// goroutines, clock or I/O. Package client drives it with real streams, the simulator with
// simulated ones.
//
// # What it does
//
//	Call ─► operation ─► leg ─► route (range cache) ─► attempt ─► Effects.Send
//	                      ▲    │                          │
//	                      │    └─► gate: follows a probe  │
//	                      └── verdict (one switch) ◄── Response, Lost, Tick
//
// A Call is a request of a user. Its operation consists of one leg (a request to one range) or,
// for scans and range deletions, several: first one leg per range to fix the instant, then one
// page after another. The core sends a leg in attempts; all attempts of a write carry the same
// identity.
//
// When a leader fails, the client finds the next one within a round trip of its election, because
// of three mechanisms. It detects a dead node at once if the stream breaks, and within 200 ms if
// the node falls silent (link.go). It then routes all ranges of that node anew, together. And of
// all requests that wait for a range, only one looks for its new leader, every few milliseconds
// (gate.go). A node that is merely slow causes almost no load on the others.
//
// A watch is no call, since it has no end. It has a piece for each range, which finds leaders by
// ordinary calls and resumes there (watch.go). Nodes say how far they are when they are asked
// (feed.go).
//
// # Invariants
//
//  1. A call's Done runs exactly once.
//  2. The identity of a write (client, sequence, operation, floor) is fixed before its first
//     attempt and never changes. The floor is a stamp of a server, received at most StampMaxAge
//     before the first attempt.
//  3. A write fails with an error other than UnknownOutcome only if none of its attempts can still
//     apply: each attempt was never sent, was answered "not applied", or can no longer succeed
//     (see settled in verdict.go).
//  4. An older descriptor never replaces a newer one in the cache.
//  5. All rows of a scan come from one timestamp, which is at or above the timestamp of every write
//     that was acknowledged before the scan began (span.go has the argument).
//  6. A closed gate has a probe, which has an attempt in flight or a pause that ends. So the legs
//     that follow it always continue eventually.
//  7. A suspect node owes the answer to a ping. So a suspicion always ends: with that answer, or
//     with the stream.
//  8. What a watch delivers is complete up to the version of its batch: each piece has received
//     everything up to there. A piece resumes after the last version that it has received.
//
// # Bounds
//
//   - Cached ranges: maxCachedRanges; a clock hand evicts.
//   - Lookups in flight: maxLookups; further legs wait.
//   - Attempts of one leg without a pause: one round over the replicas of its range, plus hintHops.
//   - Legs that look for the leader of a range: one. For all ranges of a silent node, while its
//     peers still name it as the leader: one.
//   - Probes of all ranges together: one per probeSpacing.
//   - Pings in flight to a node: one, and one per PingAfter on the second stream (upload.go).
//   - Unanswered attempts of one leg: maxAttempts. The core then forgets the oldest, and treats its
//     outcome as open.
//   - Requests in flight to a node: its window (window.go). Those that nobody waits for any more
//     count, too (unwanted.go).
//   - Changes that a watch holds: watchWindow, and minPieceWindow for each range. Questions to a
//     node how far its watches are: one.
//   - Timestamp requests of one call, and ranges that a scan examines ahead: collectWindow.
//   - The callers bound the number of calls.
//
// # Rejected
//
//   - A cache keyed by range id: a split would need two lookups.
//   - Retries by the transport, which does not know identities.
//   - A coordinator for scans, as for transactions: the timestamps of all leaders suffice, and
//     need no bound on clock offsets.
//   - A timer per call: one timer for the first of all alarms suffices (alarm.go).
//   - Asking other nodes as soon as an answer is late: one busy node would make all others busy.
//   - Pings from the server: they would not test the way to the server.
//   - A frame type for pings: the goroutine of the stream also answers unknown verbs.
//   - Sending every waiting request to each replica in turn during an election: the load would grow
//     with the number of waiting requests, at the worst time.
//
// Everything is deterministic: the same calls with the same times and the same randomness have the
// same effects. No map is iterated without sorting.
package core

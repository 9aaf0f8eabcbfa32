// Package clocksync decides which time a node runs on (Agreement), and keeps the durable bound of
// its hybrid clock ahead of that time (Bound). It has no goroutines, timers or I/O of its own:
// package server drives it over gRPC, and the simulator over its virtual network.
//
// # Cluster time measures elapsed time
//
// Versions, expiries, the GC window and the age of backups are all in cluster time. Setting it back
// is impossible, because versions must not repeat. Setting it forward expires keys early, and
// cannot be undone if the new time was the wrong one. Cluster time therefore starts at the system
// clocks, and never jumps with them, however many machines are set:
//
//   - A running node extrapolates from its monotonic clock (package osclock).
//   - A restarted node continues from its Anchor. Unless the machine has rebooted, the time since
//     boot measures the downtime, whatever has happened to the system clock.
//   - After a reboot the node can only guess, and any peer that knows better takes precedence
//     (chooseInitial). It takes the earlier of two possible times, which can only delay an expiry.
//
// Versions never go back, regardless of these choices: the hybrid clock starts at its durable
// bound.
//
// # Why nodes agree on the time
//
// Peers reject the frames of a node whose clock is far ahead, and a node can never lower its bound.
// One that persisted a bound ten minutes ahead is locked out for ten minutes. A node therefore
// polls its peers before it creates its hybrid clock, and nodes that are still starting answer each
// other. A running node keeps polling, and adopts the majority's time if its own differs, as it
// does after a hypervisor has frozen the machine.
//
// A node that can only guess and gets no answer stays at its recorded bound, until a peer answers
// or an administrator declares the peers lost (Agreement.Recover).
//
// # Returning to the system clocks
//
// Votes also carry the system clocks. The skew is the cluster time minus their median. While it is
// not 0, times of day are in doubt (doubt.go). The cluster time runs 2% faster or slower until the
// skew is gone, unless it is behind by more than hlc.SmallSkew. No node can tell whether that much
// time has passed or the clocks were wrong, so an administrator says which, and the cluster time
// steps forward. The arguments are in correction.go.
//
// # Limits
//
// If all machines reboot and their clocks are set forward before any node starts, nothing can tell
// that from downtime.
//
// # Rejected alternatives
//
//   - Following a majority of system clocks at once: they usually share one time server, so they
//     are wrong together.
//   - Running faster to make up a large skew: long TTLs would end early by all of it.
//   - Stepping over a small skew: a lock with a TTL of a few seconds would end at once.
//   - A second time scale for expiries: stored ones are compared with timestamps.
package clocksync

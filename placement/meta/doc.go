// Package meta defines the records that the placement driver stores in the system range (range 1):
// the node registry, membership states, ID counters, the cluster version, settings, placement
// rules, the access list, and the records of backups and restores. Editor updates them by
// compare-and-swap.
//
// # Invariants
//
//   - The keys and encodings are a stored format and must not change.
//   - Every update is a compare-and-swap, so records stay consistent even if two nodes briefly act
//     as the driver.
//
// # Threads
//
// An Editor is not safe for concurrent use. KV callbacks must run on its owner's goroutine.
package meta

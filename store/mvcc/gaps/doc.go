// Package gaps remembers the runs of deleted keys that scans have stepped over, so that later scans
// can seek past them. Without it, reading the head of a queue would cost as much as all the
// deletions that garbage collection has not removed yet.
//
// A gap is a span with a timestamp. It states that the newest version of every key in the span is a
// tombstone at or below that timestamp, or that the key has no version. A read at or above the
// timestamp finds nothing there. Each replica has a Set of gaps, which is kept only in memory. It
// describes the applied data, so it serves follower reads too, and outlasts a change of leader.
//
// # Safety
//
// A stale gap would hide a live key. Every gap of a Set is therefore true of the engine at all
// times:
//
//  1. The replica passes each batch to Set.Stage before the engine commits it. Stage removes the
//     batch's keys from all gaps. Timestamps play no part, since a transaction may commit below
//     versions that were applied earlier.
//  2. A Reader is opened before its iterator. From then on, it retains every batch that may be
//     missing from the iterator's view: those that are staged but not committed, and all later
//     ones. It adds its gaps and removes the keys of those batches in one critical section.
//  3. The replica calls Set.Reset if its data changes in any other way, or if its bounds do.
//     Readers that were open at that time add nothing.
//  4. Garbage collection keeps a gap true, because it removes a tombstone only after all the
//     versions below it.
//
// A Reader skips only the gaps that existed when it was opened. They are true of its view, except
// for keys that were written since then. A read opens its view only after every write that it must
// see has been applied, so it may ignore those. A later gap would not be safe: garbage collection
// may have removed a key from it that the Reader's older view must still return.
//
// If assertions are enabled, package mvcc compares every skip with a plain scan.
//
// # Rejected alternatives
//
//   - Replacing a run of tombstones with a range deletion, as RocksDB can. Older snapshots need the
//     versions.
//   - Tracking deletions as they are written. Ranges that nobody scans would pay for it.
//   - One gap for each run. It would have the timestamp of the latest deletion, so a slightly older
//     snapshot could not skip any of it; see tiers.
package gaps

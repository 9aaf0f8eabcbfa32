// Package history answers questions about a backup without a cluster: which moments it can restore,
// what it held at one of them, whether it is intact, and what may be deleted.
//
// # The state at a moment
//
// The state at T comes from the last base backup that ended at or before T, and the log from that
// base's first timestamp to T. For each key it is the newest version at or below T, unless that is
// a deletion. The parts of a base backup are read at different times, and the log covers the
// difference. Versions carry their timestamps, so one that appears twice is harmless: log files may
// overlap, as they do when one agent takes over from another.
//
// A damaged object is replaced by others that give the same state (plan.go). If there are none, the
// moment is refused, unless the caller asks for a salvage and reports its losses (salvage.go).
//
// The log goes through an external sort and is merged with the parts. Nothing is replayed, and
// memory depends only on the number of objects, at about 100 bytes each.
//
// # Verification
//
// Checksums find damage, but not a change that the agent never received. Base backups come from
// exports and the log from a watch, so each can check the other: Verify requires that every base
// backup equals its predecessor plus the log. It compares states and not histories, because garbage
// collection removes old versions but never changes the state at a readable timestamp. It cannot
// notice a lost version that was overwritten before the next base backup.
//
// # Time
//
// Nothing here reads a clock or a modification time. Ages are differences between timestamps in the
// backup, so a stalled backup never expires, and a copied one behaves like its original.
//
// # Following
//
// A standby or a feed polls a bucket once a second, and a directory four times as often. It notices
// the end of a timeline within about 20 seconds. A spare standby process does not poll.
package history

// Package mvcc encodes, reads and writes versioned values, and the locks and commit records of
// transactions. It has no locks, goroutines or clocks of its own; all state is in the arguments.
//
// # Keys
//
// The version of key k at timestamp t has the engine key
//
//	k 0x00 t(8, big endian) 0x09
//
// This is the cockroachkvs encoding, with the whole 64-bit hybrid timestamp in the wall time field.
// The engine's comparer sorts the bare prefix (k 0x00) first, then the versions from newest to
// oldest. Prefixes sort in key order: if one key is a prefix of another, the 0x00 after the shorter
// key is compared with a byte that is at least 0x00, and if both are 0x00, the shorter key ends
// first. Keys may therefore contain any bytes. This package never writes the bare prefix, and uses
// it only as a bound or seek target. Bounds end in 0x00 because the comparer requires it.
//
// # Values
//
//	flags(1) [client(8, little endian) sequence(uvarint) [operation(uvarint)]]
//	         [expiry(uvarint)] [length(uvarint) further write IDs] value
//
// The header takes one byte without a write ID, and usually 10 to 13 with one (operation 0 is not
// stored). Additions to a counter that commit at one timestamp share a version, which keeps all
// their write IDs. An unknown flag is an error, because ignoring it would lose its meaning.
//
// Get and Scan treat a value as absent from its expiry on. To statistics, garbage collection and
// exports it is a value like any other, until a tombstone shadows it.
//
// # Statistics and fingerprint
//
// Every write returns a Delta, and deltas are exactly additive: their sum over a span equals what
// Compute finds by reading it. Computing a delta needs only the key's newest version before the
// write (Newest, from Probe). Each byte in a span is either live (the newest version of a key, if
// it is a value) or garbage (a shadowed version, or any tombstone), so
//
//	KeyBytes + ValueBytes = LiveBytes + GarbageBytes
//
// A write may guess the version that it replaces instead of reading it. Keys, LiveBytes and
// GarbageBytes are then estimates until Recount corrects them, and the write breaks the equation on
// purpose to record that (Stats.MarkEstimated).
//
// # Garbage collection
//
// A threshold T means that no reads are served at or below T. Among a key's versions at or below T,
// the newest one, called the anchor, may still be visible to a reader above T; the others are
// garbage. The anchor is also garbage if it is a tombstone with no versions left below it. Such a
// tombstone is deleted last, because the versions that it hides would otherwise reappear.
//
// A pass visits only the keys with a version between the previous threshold and the new one, since
// all other keys keep their anchor. The time-interval filter finds those keys without reading other
// blocks. The filter is only a hint: it hides whole blocks, including engine tombstones, so a
// filtered iterator may show deleted versions. A second, unfiltered iterator therefore decides what
// to delete for each key.
//
// Many versions of one key are deleted by a range tombstone, and a page that ends within a key
// resumes below the last version that it deleted. Either keeps later pages from stepping over the
// engine's tombstones of earlier ones.
//
// # Concurrency
//
// An Iterator belongs to one goroutine; everything else is stateless. Reads may run concurrently
// with writes. Calls to GCPage for one span must not overlap, and each page's batch must be applied
// before the next page is read.
//
// # Rejected alternatives
//
//   - Computing statistics only by reading: every split and metric would need a scan.
//   - A compaction filter instead of deletions: replicas would differ.
//   - The 12-byte version with separate wall and logical parts: it costs 4 more bytes per version.
//   - pebble.Get for single keys: it allocates, and cannot read at a timestamp.
package mvcc

// Package store stores the data of a node: the raft logs (Log) in a journal of its own, the
// replicated state (State) in one Pebble database, and the records by which a store is recognised
// that has lost data (Identity).
//
// # Guarantees
//
//  1. A commit whose PendingSync.Wait returned nil survives a power failure, and so does every
//     commit before it: there is one write-ahead log for everything, the journal (journal.go).
//  2. A Batch is applied completely or not at all, across both handles: it is one record there.
//  3. A store that opens has everything that was ever waited for, as far as one disk can know.
//     Otherwise Open returns an error that names the file and the remedy. A store that has
//     lost data never opens silently.
//  4. After a failed fsync the store calls Options.Fatal and answers nothing that was requested
//     meanwhile. The next Open relies on nothing that is only in the page cache.
//  5. A read of corrupt or unreadable data returns an error (IsDiskError, Explain). The store
//     keeps running, and remembers the fault until it is gone, across restarts too (faults.go).
//
// # How lost data is detected
//
// Pebble takes a damaged MANIFEST record for the end of the MANIFEST, and the end of a log may be
// lost without a trace in it. Three mechanisms detect such a loss:
//
//   - The counter. Each change of the identity record (every start, every clock window) is
//     written first to Pebble and then to a file beside it. If the copy inside Pebble is behind
//     the file, the store has been rolled back (identity.go).
//   - The journal. Its records are numbered, and say up to which one it was durable. The tables
//     say which records they contain, so a lost table leaves a gap, and the journal never ends
//     before them (package wal, journal.go).
//   - The peers. They remember every node's life and nonce, and so recognise a directory that
//     was restored or copied as a whole (peers.go). They also remember how far its store had
//     come (position.go).
//
// # Concurrency
//
// Store, State, Log and Identity are safe for concurrent use. A Batch belongs to one
// goroutine, and to its PendingSync until Wait has returned. A GroupLog belongs to its group's
// shard. An OutgoingSnapshot or IncomingSnapshot belongs to one goroutine. The package starts
// no goroutine (Pebble has its own). The only clock that it reads for its state is
// Options.Monotonic, with which it times syncs and detects a disk that hangs (progress.go).
//
// CommitNoSync and CommitSync block only while Pebble stalls writes, which WriteStalled
// predicts. Identity's writers, PendingSync.Wait and IncomingSnapshot.Install block for the
// disk. What a node needs to introduce itself, to recognise its peers and to report its state
// does not block: Record, MetPeer for a life that is known, SyncStalled, and Metrics once
// CheckDisk was called.
//
// # Rejected
//
//   - Raft's entries in Pebble, with its log: each byte of a user was written to that log twice
//     and inserted into memtables more than twice.
//   - Two Pebble databases, for log and state: two write-ahead logs need two fsyncs.
//   - State that is replayed by the state machines from raft's logs: every other change of the
//     engine (splits, removals, snapshots) would need a log or an order of its own.
//   - Pebble snapshots for outgoing snapshots: they see excised spans as empty and hold up
//     compaction everywhere. An iterator does neither (outgoing.go).
//   - MinLZ instead of Snappy: it loads large values no faster.
//   - Values of 1 KB and more in blob files: values of 16 KB load a fifth faster, but a compaction
//     would not free the space of deleted ones, which full disks rely on (reclaim.go).
//   - Blocks of 4 KiB: a get that misses the cache is a twelfth cheaper, a scan two fifths dearer.
//   - A reserve file from the first day: while there is space, the limits on free space have
//     the same effect and need none (reserve.go).
package store

// Package store holds a node's data: the Raft logs (Log) in a write-ahead journal, the replicated
// state (State) in one Pebble database, and the records that detect data loss and disk rollback
// (Identity).
//
// # Guarantees
//
//   - A commit whose PendingSync.Wait returned nil survives a power failure, and so does every
//     earlier commit, because all writes share one write-ahead log, the journal.
//   - A Batch is atomic across Log and State: it is a single journal record.
//   - A store that opens has every commit that was ever waited for, as far as one disk can tell.
//     Otherwise Open returns an error that names the file and the remedy. A store that has lost
//     data never opens silently.
//   - After a failed fsync the store calls Options.Fatal and completes no pending request. The next
//     Open relies on nothing that exists only in the page cache.
//   - Reading corrupt or unreadable data returns an error (IsDiskError, Explain). The store keeps
//     running and remembers the fault, across restarts, until it clears.
//
// # Detecting lost data
//
// Pebble treats a damaged MANIFEST record as the end of the MANIFEST, and the tail of a log can be
// lost without a trace. Three mechanisms detect such a loss:
//
//   - The identity counter. Every change to the identity record (each start, each clock window) is
//     written first to Pebble and then to a separate file. If Pebble's copy is behind the file, the
//     store was rolled back (identity.go).
//   - The journal. Records are numbered, and each carries the number of the last durable record.
//     The tables show which records they contain, so a lost table leaves a gap, and the journal
//     must never end before the tables do (package wal, journal.go).
//   - The peers. They remember each node's incarnation and nonce, which exposes a directory that
//     was restored or copied as a whole, and the highest position that its store reached
//     (identity_peers.go).
//
// # Files
//
//	batch.go                atomic batches and commits
//	journal*.go             the journal: record format, replay, segment deletion
//	raftlog*.go             Raft logs: raft.Storage, index, entry cache, term history
//	state*.go               replicated state, and loading it at startup
//	snapshot_*.go           sending, receiving and installing snapshots
//	identity*.go            store identity, clock bound, peers, store position
//	directory.go            the files of a closed store, and setting them aside
//	inspect*.go             reading a stopped store, even a damaged one
//	disk_*.go               disk faults, verification, free space, stalled syncs
//	engine*.go              Pebble: backpressure, pacing, block loads, reclaiming, memtable filter
//	encryption.go           checking and rotating the store key
//	open.go, migrate.go     opening, creating and migrating a store
//
// Subpackages define the key layout (keys), versioned values (mvcc), segment files (wal), the
// hot-row cache (rowcache), waiting on a full disk (diskfull), encrypted files (encfs) and a
// copy-on-write view of a directory (overlay).
//
// # Concurrency
//
// Store, State, Log and Identity are safe for concurrent use. A Batch belongs to one goroutine, and
// then to its PendingSync until Wait returns. A GroupLog belongs to its group's Raft worker. An
// OutgoingSnapshot or IncomingSnapshot belongs to one goroutine. No goroutine of this package
// outlives a call, though Pebble's do. The only clock that affects its state is Options.Monotonic,
// which times syncs, detects a hung disk and paces compactions.
//
// CommitNoSync and CommitSync block only during a Pebble write stall, which WriteStalled predicts
// so that callers can apply backpressure. Identity writes, PendingSync.Wait and
// IncomingSnapshot.Install block on the disk. The calls that a node needs for handshakes and status
// reports never do: Record, RecordPeer for a known incarnation, SyncStalled, and Metrics once
// CheckDisk has been called.
//
// # Disk space
//
// After a restart, deleted data waits for ordinary compactions unless the tables are a quarter
// larger than the replicas' uncompressed size. In the journal's budget, an entry counts as 512
// bytes at least. With less than twice the reserve free, a leader keeps its log only for peers that
// respond or are receiving a snapshot. The limit on the rate of compactions rises to reclaim
// deleted data if requests allow it, and is lifted on a nearly full disk.
//
// # Rejected alternatives
//
//   - Raft entries in Pebble, with Pebble's WAL: each user byte would be logged twice and inserted
//     into memtables more than twice.
//   - Separate Pebble databases for log and state: two write-ahead logs need two fsyncs.
//   - Having the state machines replay state from the Raft logs: every other engine write (splits,
//     removals, snapshots) would need its own log or ordering.
//   - Leaving most applied states out of the memtable: with 1,000 busy ranges, it saves at most 5%
//     of a put, and snapshots and recovery would see data ahead of its applied index. Followers
//     apply entries in groups instead, which also writes the state less often.
//   - Pebble snapshots for outgoing snapshots: they see excised spans as empty and hold back
//     compaction everywhere. An iterator does neither.
//   - MinLZ instead of Snappy: it loads large values no faster.
//   - Blob files for large values: Pebble alone writes 64 KiB values 2.3 to 3.6 times as fast, but
//     a cluster gains at most 1.45 times, and scans of 4 KiB values cost twice as much. Compaction
//     leaves up to 30% of the deleted bytes on disk, and recovery from a full disk needs them.
//     Eager rewrites of blob files free them, but their age limit is read only when the store
//     opens, and Pebble 2.1.7 can rewrite without end after an excise, which installing a snapshot
//     uses: in one run, an idle store of 75 MiB wrote 11.7 GB in ten minutes.
//   - 4 KiB blocks: a get that misses the cache is 8% cheaper, but a scan costs 40% more.
//   - Creating the reserve file up front: while space is plentiful, the free-space limits have the
//     same effect without it.
package store

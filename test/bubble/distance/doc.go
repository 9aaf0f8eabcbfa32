// Package distance counts the round trips that operations wait for, on the fake clock of package
// bubble. It has only tests.
//
// Each operation runs against three nodes, in three layouts:
//
//   - near: everything is close together. This is the baseline, which holds the waits for timers.
//   - regions: the nodes are far apart, and the client is beside node 1.
//   - client: the nodes are together, and the client is far from them.
//
// A count is the time that a layout adds to the baseline, divided by the round-trip time. Placement
// is paused. Node 2 leads the ranges, and runs the placement driver, so in regions every request
// has to travel. The exception are the ranges of cluster.wide, which all nodes lead in turn.
//
// An operation with a size runs at N and at 10 N keys, ranges, leases or watches, and its count may
// grow only by what it declares. To add operations, call register in a file of their own. This
// prints the counts of some of them:
//
//	go test ./test/bubble/distance -v -run TestRoundTrips/GROUP -distance.only=REGEXP
//
// The flag -update rewrites the manual's table from the asserted limits.
//
// # Windows
//
// These bound the work of one round trip, and so decide how the counts grow:
//
//   - kv import: 256 to 8,192 writes. A range commits 2 MiB of small writes per round of consensus.
//   - kv import --bulk, a restore, a standby's first copy: 8 pages, or 32 if a round trip takes 10
//     ms. A page goes to 128 ranges at a time. The ranges for a large load are split off one by
//     one, for each 32 MiB.
//   - A base backup, a backup's catch-up, standby verify: One page, which grows with the round trip
//     up to 4 MiB or what the link carries in a second, and may span 256 small ranges.
//   - Keyspaces in a restore or a promotion: 32. A restore creates them one at a time, and loads
//     those above 1 MiB one at a time.
//   - Sessions in a restore or a promotion: 16. A promotion reads 32 keys of each at a time.
//   - Arguments of kv get and session end: 64. If one of its keys is written meanwhile, kv get
//     reads those 64 one at a time.
//   - flotilla recover, ranges recover --all: 16 ranges. ranges recover takes the system range, the
//     ranges of sessions, and overlapping or merging ranges one at a time, and reads a replica one
//     page at a time.
//   - Keys with a TTL in clock sync and clock advance: 64.
//   - Replicas that a decommission moves to one node: 3 at first, and up to 30 more while its
//     snapshots end quickly.
//   - A standby that applies the log: 8,192 writes or 8 MiB.
//   - Objects of a backup: 16 downloads, or one upload of a part.
//   - A page of a bulk load: 512 KiB or 4,096 rows.
//   - The console's Ranges page, and flotilla status while something is wrong: 100,000 ranges per
//     call to the placement driver.
//   - The check behind health --rollout: it lists 20,000 ranges per call, and examines 4,096
//     replicas of a node per call.
//
// # etcd
//
// An etcd write also waits for a lease expiry that reads over 256 rows or 128 KiB, or that overlaps
// a write to its lease. After a compaction, it can wait for one page of garbage collection. An
// unexpected renewal of a checkpointed lease takes one more. An etcd snapshot starts with one round
// trip to the leader, so that it has every acknowledged write.
//
// # A free lock
//
// In regions, each step is a round trip to the leader, and a write adds one from the leader to its
// followers. The counts are for the API, and for flotilla lock:
//
//   - Look up the ranges (0, 1). The command is a new client.
//   - Create the session (2, 2). The leader must track its TTL before it owns a lock.
//   - Read the ticket key (1, 0). The fencing token comes from that snapshot. The command reads it
//     during the previous step.
//   - Read the session's keys (1, 0). Any node may have attached some, and their number is limited.
//     A Go client knows its own.
//   - Lock the lock's keys (2, 2). They are in another range than the session.
//   - Commit in the session's range (2, 2). It checks that the session exists. A parallel commit
//     cannot check a key that it does not write.
//   - Read the session's keys (1, 0). They tell what to delete. The command reads them during the
//     next step.
//   - Lock, or delete, the lock's keys (2, 2). The API deletes them atomically with the session.
//     The command deletes them first.
//   - Delete the session (2, 2). It checks that no key was attached meanwhile, which a parallel
//     commit cannot do either.
//
// The API takes four requests for these steps. A release that follows at once waits for the
// resolution of the transaction that took the lock, which costs the command one round trip. Any
// write waits for up to one more if the leader is just deleting the commit record of the key's
// previous transaction. Passing a lock from flotilla lock to a waiter takes 6 in regions. Ending a
// session takes two more if one of its keys was overwritten, as by a waiter.
package distance

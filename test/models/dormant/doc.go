// Package dormant is a model of reads and watches on a dormant range, which has no leader. It
// checks the protocol, and shares no code with an implementation.
//
//	go test ./test/models/dormant                 # about 2 s
//	go test ./test/models/dormant -dormant.large  # about 2 min, and several GB of memory
//
// With -v, the tests print their state counts and a shortest trace for each mutation. In a trace,
// "n1[F t2 e1/3 mark 0 clock 1]" is a follower in term 2 that has applied entry 1, and whose log
// ends at entry 3.
//
// # Protocol
//
// Sleep. A leader of term T may stop for good once its last entry I is of term T, committed and
// applied, and the configuration is not joint. It takes the mark (T, I) and sends a notice. A
// follower takes the mark on that notice, if its term is T and its last and applied indexes are I.
// The mark is written to the journal without a sync.
//
// Load. A replica may drop its mark at any time. It then appends the range to its node's in-memory
// load log, and only then runs Raft. The deletion of the mark precedes any later vote or append in
// the journal. Votes and acknowledgements wait for a sync. A crash loses an unsynced suffix of the
// journal, so a mark may vanish or return. It also starts an incarnation with an empty load log.
//
// Poll. The reader has at most one poll outstanding per peer. A poll carries the reader's clock ts,
// a cursor in the peer's load log, and optionally the reader's mark. The peer advances its clock to
// ts. It then reports, atomically, whether the cursor is invalid, whether it has loaded the range
// since the cursor, whether it holds a mark of the same term, and a new cursor. The reader clears
// the peer's bit in the first two cases. It then sets the bit in the third case, if it still holds
// that mark, and records ts as the peer's "through". Dropping a mark clears its bits.
//
// A timestamp is confirmed if a majority of the mark's voters count. A peer counts if its bit is
// set and its "through" is at least the timestamp. The reader counts if it is one of those voters.
//
// Read. The reader holds a mark. It takes a timestamp from Now, or advances its clock to an
// explicit one. It waits until the timestamp is confirmed, opens a view of its data, and checks
// that it still holds the mark. These are separate steps, and any other step may come between them.
//
// Watch. While the reader holds a mark, it announces the highest confirmed timestamp, but never one
// above its clock. That limit matters only if the reader is the sole voter.
//
// # Properties
//
//  1. A read without an explicit timestamp sees every write that was acknowledged before it began.
//  2. No version is ever committed at or below a read's timestamp, or an announced position, unless
//     the reader's data had it.
//  3. While a majority of a mark's voters hold the mark, no later term has had a leader.
//
// # Clocks
//
// A violation of the first two properties involves one timestamp of one read or position: the
// pivot. A search therefore records only whether each timestamp is below, at or above the pivot.
// This covers any number of ticks, and wall clock jumps of any size. A backward jump only stalls a
// hybrid clock. Random walks use integers instead, and check every read and position.
//
// A clock advances only on the stamps that safety needs: those of votes, appends and polls. It
// restarts at its last value, which is the lowest possible durable bound. A model clock is thus
// never above the real one, and it may jump whenever it issues a timestamp. So the model includes
// the runs in which every message advances the receiver's clock. If hlc.Hybrid.Update rejects a
// stamp, the receiver must drop the message, which the model treats as a loss.
//
// # Other abstractions
//
//   - One node reads. Polls by other nodes could only advance clocks.
//   - Appends and notices may arrive at any later time, repeatedly, or never. Polls and replies may
//     be delayed, duplicated or lost. The reader recognizes every late reply, including a reply to
//     its previous incarnation.
//   - A vote's request, sync and response are one step, and so are a sync and its acknowledgement.
//     A candidate syncs its own vote first. There is no PreVote, and any voter may campaign.
//   - A configuration takes effect when it is applied, as in etcd/raft. The append of a change
//     makes the commit of the previous change durable. A replica applies what it learns is
//     committed in the same step, and the leader then acknowledges the write.
//   - A leader appends no empty entry. A write takes its place.
//   - The journal orders all of a replica's state: a durable mark implies durable applied data.
//   - A view lacks data only if the replica has not applied it, or was removed and deleted.
//
// The model omits snapshots, garbage collection, splits, merges, transactions, leases, leadership
// transfers, disk rollback and loss-of-quorum recovery. It does not check liveness.
//
// # Bounds
//
// The table searches lists the bounds of each exhaustive search. Unless it says otherwise, a search
// has three voters, two terms, one write after the initial version, one polled peer that loads once
// per incarnation, and no crash. The first leader is already asleep. Polls, reads, and loads by
// other nodes are unlimited. The large searches add one or two of these at a time: two crashes, a
// third term with a second write, an overflowing load log, a fourth voter with a second polled
// peer, and membership changes. The largest has 21 million states.
//
// A random walk combines everything for 500 steps: four nodes, polls of all peers, eight terms, ten
// writes, four configuration changes, and up to four crashes per node. Each test takes 1,000 walks,
// or 50,000 with -dormant.large.
package dormant

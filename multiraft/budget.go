package multiraft

import (
	"errors"
	"slices"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/fullness"
	"github.com/flotilla-kv/flotilla/internal/ids"
)

// Timing constants and Config defaults.
const (
	defaultTickInterval = 100 * time.Millisecond
	// Raft's timeouts, in ticks. They matter only in the absence of node support; see package
	// nodelease.
	electionTicks  = 10
	heartbeatTicks = 2
	// activeTicks is how long a follower's response shows that it is active. Responses are a
	// heartbeat interval apart on a link of any length, and this allows one to be missing.
	activeTicks = 2*heartbeatTicks + 1

	// defaultInboxBytes bounds the total size of a node's inboxes. Beyond it the host applies
	// backpressure: it drops appends with entries, which Raft resends, and rejects tasks with
	// ErrOverloaded. Other messages are dropped only beyond twice this size, so heartbeats and
	// votes still get through under load.
	defaultInboxBytes = 64 << 20
	// maxEntryBytes bounds the entries of one MsgApp.
	maxEntryBytes = 64 << 10
	// uncommittedBytes bounds a leader's uncommitted entries per group. Beyond it
	// Propose returns ErrDropped.
	uncommittedBytes = 8 << 20
	// Flow control per follower: beyond these limits the leader waits for responses.
	inflightMessages = 128
	inflightBytes    = 8 << 20
	// maxCommittedBytes bounds the entries that Raft releases for apply at a time, per group.
	maxCommittedBytes = 2 << 20

	defaultTruncateEntries = 64
	defaultMaxLogBytes     = 16 << 20
	// defaultSnapshotsOut bounds concurrent outgoing snapshots. Further groups are queued
	// (snapshotQueue): Raft sees a failure and retries after a heartbeat.
	defaultSnapshotsOut = 2

	// defaultCrowdedGroups is how many of a node's groups must be writing in one tick for it to
	// trade the freshness of followers for throughput (steady.go). With fewer, commit notifications
	// and applies cost a few percent of a core at most.
	defaultCrowdedGroups = 64
	// On a crowded node, a leader sends a commit notification crowdedSteadyTicks after its last
	// append, and puts the commit index in one append per crowdedCommitTicks.
	crowdedSteadyTicks = 3
	crowdedCommitTicks = 5
	// If the followers may lag (rest.go), it sends the commit index once per owedTicks, and so at
	// most twice that long after a commit. That interval shrinks to crowdedCommitTicks as the
	// worker's leaders append more than maxOwedBytes in it.
	owedTicks    = 50
	maxOwedBytes = 4 << 20
	// earlyWakesPerTick bounds the resting leaders that a worker wakes before they are due.
	earlyWakesPerTick = 256
	// maxTransitTicks is how long an append may count as slow rather than lost (transit.go).
	maxTransitTicks = 2 * electionTicks
)

// Fixed limits.
const (
	// maxSpareItems is the largest inbox buffer that is kept for reuse.
	maxSpareItems = 4096
	// maxPendingTicks bounds a worker's pending ticks. Further ticks are dropped, so that an
	// overloaded node does not catch up in bursts.
	maxPendingTicks = 2
	// maxRounds bounds how many times one pass collects Readys. Remaining work waits for the next
	// pass, which drains the inbox first.
	maxRounds = 4
	// maxSyncs bounds a worker's in-flight log syncs. At the limit, writes are left unsynced and
	// one later sync covers them all.
	maxSyncs = 32
	// maxUnsyncedBytes bounds the bytes left unsynced while maxSyncs syncs are in flight. Beyond it
	// the worker applies backpressure: it rejects proposals and drops appends with entries.
	maxUnsyncedBytes = 16 << 20
	// maxReadWaiters bounds the reads that wait in a group; beyond it a read
	// fails with ErrOverloaded.
	maxReadWaiters = 1 << 16
	// readRetryTicks is how long a ReadIndex may remain unanswered before another one is
	// issued.
	readRetryTicks = 5
	// maxSnapshotWaiters bounds the groups that are queued to send a snapshot. A group that does
	// not retry within snapshotWaitHeartbeats is dropped from the queue.
	maxSnapshotWaiters     = 1024
	snapshotWaitHeartbeats = 5
	// maxInstalls bounds the snapshot installs that run or wait on a node. Beyond it a
	// received snapshot is discarded, and the leader sends another one.
	maxInstalls = 16
	// installGoroutines is the number of goroutines that install snapshots.
	installGoroutines = 2
	// eventsPerPass bounds the groups that react to a node event in one pass, and groupsPerPass
	// bounds the groups that are examined. The rest follow in later passes.
	eventsPerPass = 512
	groupsPerPass = 8192
	// waitersPerTick is roughly how many leaders a worker ticks among those that are only waiting
	// for follower responses. If there are more, they take turns.
	waitersPerTick = 512
	// maxElections bounds a worker's concurrent urgent elections, which clients are waiting for.
	// quietElections bounds its concurrent background ("quiet") elections, and is low because they
	// delay the urgent ones. Groups beyond either limit are queued.
	maxElections   = 512
	quietElections = 64
	// A group that received a message in the last recentTicks ticks campaigns ahead of quiescent
	// groups, because it probably has clients that have not noticed the failure yet.
	recentTicks = 10
	// unlikelyPerTick bounds the elections started per tick in groups with too few live voters.
	unlikelyPerTick = 64
	// backupTicks staggers campaigns: a voter waits this long for each voter ranked ahead of it
	// (see Group.rank). The total delay grows by one tick for every nomineesPerTick groups that are
	// queued for an election.
	backupTicks     = 4
	nomineesPerTick = 128
	// releaseTicks staggers campaigns after a leader announces that it has stepped down: a replica
	// waits releaseTicks*(1+rank) for a new leader before it campaigns.
	releaseTicks = 3
	// maxLearnedPeers bounds the addresses that a group has learned from messages rather
	// than from its descriptor; the oldest is dropped first.
	maxLearnedPeers = 8
	// maxWarningsPerTick bounds the Raft warnings that a worker logs per tick.
	maxWarningsPerTick = 8

	// Messages for groups that do not exist here yet are held for holdTicks, within these limits,
	// and dropped beyond them.
	holdTicks        = 30
	maxHeldRanges    = 1024 // per node
	maxHeldMessages  = 16   // per range
	maxHeldBytes     = 64 << 10
	holdExpiryFactor = 2 // hold periods without messages before the record is deleted

	// activeElections is how many election timeouts a leader waits for an unresponsive replica,
	// at least, before it truncates entries that the replica still needs.
	activeElections = 3
)

// Approximate overheads that the inbox budget charges in addition to the payload.
const (
	messageOverhead = 192
	entryOverhead   = 64
	taskOverhead    = 128
)

// messageBytes estimates the memory that a message uses.
func messageBytes(m *raftpb.Message) int {
	n := messageOverhead
	for _, e := range m.GetEntries() {
		n += entryOverhead + len(e.GetData())
	}
	return n
}

// A full disk accepts only writes that free space. A group's log is ordered, so a replica that
// rejects one entry also rejects all later ones, including deletions. That is fine while the other
// voters form a quorum: the replica acts like a slow follower and catches up when it has space. But
// if the quorum needs replicas on full disks, they must accept the entries that were in flight when
// the disks filled up, or no deletion could ever commit. Those entries are few, because admission
// control in package ranges stops the leader from proposing new data.

// fullSnapshotBytes bounds the snapshots that are sent to a full disk: until a snapshot is
// installed, the disk needs space for both the old and the new data.
const fullSnapshotBytes = 8 << 20

// errFull means that a snapshot must wait until its receiver has disk space.
var errFull = errors.New("the receiving node's disk is full")

// AnyFull reports whether this node, or any node that shares a group with it, is short of disk
// space. Hot paths call it before Fullness. It is cheap and safe for concurrent use.
func (h *Host) AnyFull() bool {
	return h.cfg.Store.Fullness() != fullness.Roomy || h.cfg.Support.AnyFull()
}

// Fullness returns the last known disk fullness of node n. It is safe for concurrent use.
func (h *Host) Fullness(n ids.NodeID) fullness.Level {
	if n == h.cfg.Node {
		return h.cfg.Store.Fullness()
	}
	return h.cfg.Support.Fullness(n)
}

// rejectsForFullDisk reports whether an append must wait until this node has disk space.
func (g *Group) rejectsForFullDisk(entries []*raftpb.Entry) bool {
	return g.worker.full && g.cfg.Grows != nil && g.quorumWithoutFullDisks() &&
		slices.ContainsFunc(entries, func(e *raftpb.Entry) bool {
			return e.GetType() == raftpb.EntryNormal && g.cfg.Grows(e.GetData())
		})
}

// quorumWithoutFullDisks reports whether the live voters with disk space form a quorum.
func (g *Group) quorumWithoutFullDisks() bool {
	for _, half := range [][]uint64{g.conf.GetVoters(), g.conf.GetVotersOutgoing()} {
		able := 0
		for _, v := range half {
			p := g.peer(ids.ReplicaID(v))
			if p != nil && g.host.Fullness(p.node) != fullness.Full && g.host.IsLive(p.node) {
				able++
			}
		}
		if len(half) > 0 && able <= len(half)/2 {
			return false
		}
	}
	return true
}

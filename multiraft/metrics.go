package multiraft

import "sync/atomic"

// Metrics holds a host's counters and gauges, summed over its workers.
type Metrics struct {
	Passes        uint64
	Tasks         uint64
	TasksRefused  uint64 // backpressure: the inbox was over its byte budget
	Syncs         uint64 // log syncs started
	SyncsDeferred uint64 // log writes left to a later sync, since too many were in flight
	MessagesIn    uint64
	MessagesOut   uint64
	// misaddressed, not acceptable in the group's current state, or shed under load
	MessagesDropped uint64
	MessagesHeld    uint64 // kept for a group that did not exist yet
	MessagesUnsent  uint64 // refused by the transport, or no address known
	// frames whose timestamp was too far ahead, or above the durable clock bound
	FramesRefused        uint64
	UninitializedReplies uint64 // replies telling a leader that a replica needs a snapshot
	GoneNotices          uint64 // notices to senders that a replica was removed
	Elections            uint64 // elections won by local replicas
	Campaigns            uint64 // elections started by local replicas
	Ticks                uint64 // group ticks
	Proposals            uint64 // accepted proposals, each with one or more entries
	ProposalsDropped     uint64
	EntriesProposed      uint64
	EntriesAppended      uint64
	EntriesApplied       uint64
	Reads                uint64 // calls to Group.Read
	ReadRequests         uint64 // ReadIndex rounds
	Truncations          uint64
	ForcedTruncations    uint64 // log too long: truncated although followers still needed it
	SnapshotsSent        uint64
	SnapshotsRefused     uint64 // no free slot or no address; retried later
	SnapshotsFailed      uint64
	SnapshotsInstalled   uint64
	HaltedReplicas       uint64
	CatchUpBytes         uint64 // old entries read from the journal and sent

	Groups       int64 // gauge
	Awake        int64 // gauge: groups that are ticked
	InboxBytes   int64 // gauge
	SnapshotsOut int64 // gauge
}

// metrics holds one worker's counters. They are per worker to avoid contention.
type metrics struct {
	passes, tasks, tasksRefused, syncs, syncsDeferred        atomic.Uint64
	messagesIn, messagesOut, messagesDropped, messagesHeld   atomic.Uint64
	messagesUnsent, framesRefused, uninitializedReplies      atomic.Uint64
	goneNotices, elections, proposals, proposalsDropped      atomic.Uint64
	entriesProposed, entriesAppended, entriesApplied, reads  atomic.Uint64
	readRequests, truncations, forcedTruncations             atomic.Uint64
	snapshotsSent, snapshotsRefused, snapshotsFailed, halted atomic.Uint64
	snapshotsInstalled                                       atomic.Uint64
	campaigns, ticks, catchUpBytes                           atomic.Uint64
	groups, awake                                            atomic.Int64
}

// Metrics returns the counters. It is safe for concurrent use.
func (h *Host) Metrics() Metrics {
	var m Metrics
	for _, s := range h.workers {
		c := &s.metrics
		m.Passes += c.passes.Load()
		m.Tasks += c.tasks.Load()
		m.TasksRefused += c.tasksRefused.Load()
		m.Syncs += c.syncs.Load()
		m.SyncsDeferred += c.syncsDeferred.Load()
		m.MessagesIn += c.messagesIn.Load()
		m.MessagesOut += c.messagesOut.Load()
		m.MessagesDropped += c.messagesDropped.Load()
		m.MessagesHeld += c.messagesHeld.Load()
		m.MessagesUnsent += c.messagesUnsent.Load()
		m.FramesRefused += c.framesRefused.Load()
		m.UninitializedReplies += c.uninitializedReplies.Load()
		m.GoneNotices += c.goneNotices.Load()
		m.Elections += c.elections.Load()
		m.Campaigns += c.campaigns.Load()
		m.Ticks += c.ticks.Load()
		m.Awake += c.awake.Load()
		m.Proposals += c.proposals.Load()
		m.ProposalsDropped += c.proposalsDropped.Load()
		m.EntriesProposed += c.entriesProposed.Load()
		m.EntriesAppended += c.entriesAppended.Load()
		m.EntriesApplied += c.entriesApplied.Load()
		m.Reads += c.reads.Load()
		m.ReadRequests += c.readRequests.Load()
		m.Truncations += c.truncations.Load()
		m.ForcedTruncations += c.forcedTruncations.Load()
		m.SnapshotsSent += c.snapshotsSent.Load()
		m.SnapshotsRefused += c.snapshotsRefused.Load()
		m.SnapshotsFailed += c.snapshotsFailed.Load()
		m.SnapshotsInstalled += c.snapshotsInstalled.Load()
		m.HaltedReplicas += c.halted.Load()
		m.CatchUpBytes += c.catchUpBytes.Load()
		m.Groups += c.groups.Load()
	}
	m.InboxBytes = h.inboxBytes.Load()
	m.SnapshotsOut = h.snapshots.sending()
	return m
}

package metrics

import (
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/rpc"
)

// Raft emits the totals over all Raft groups.
func (e Emitter) Raft(m multiraft.Metrics) {
	e.Gauge("raft_groups", "Raft groups on this node, one for each loaded replica.", float64(m.Groups))
	e.Gauge("raft_groups_awake", "Raft groups that are ticking. Idle groups are quiescent.",
		float64(m.Awake))
	e.Gauge("raft_inbox_bytes", "Memory used by messages and tasks that are queued for Raft workers.",
		float64(m.InboxBytes))
	e.Gauge("raft_snapshots_sending", "Snapshots currently being sent.", float64(m.SnapshotsOut))

	e.Counter("raft_passes", "Passes of the Raft workers over groups with pending work.", m.Passes)
	e.Counter("raft_ticks", "Raft ticks, summed over all groups.", m.Ticks)
	e.Counter("raft_tasks", "Tasks run by the Raft workers.", m.Tasks)
	e.Counter("raft_tasks_refused", "Tasks rejected because a Raft worker's queue was full.",
		m.TasksRefused)
	e.Counter("raft_log_syncs", "Raft log syncs started. One sync covers many groups.", m.Syncs)
	e.Counter("raft_log_syncs_deferred", "Raft log writes deferred to a later sync because too many syncs were in progress.", m.SyncsDeferred)

	e.Counter("elections_started", "Elections started by local replicas, excluding leadership transfers.", m.Campaigns)
	e.Counter("elections_won", "Elections won by local replicas, including leadership transfers. This may exceed the elections started.", m.Elections)

	e.Counter("raft_messages_stepped", "Raft messages from other nodes that reached the Raft workers.",
		m.MessagesIn)
	e.Counter("raft_messages_emitted", "Raft messages handed to the transport.", m.MessagesOut)
	e.Counter("raft_messages_ignored", "Raft messages ignored because the replica is not on this node or the queue was full. Raft resends them.", m.MessagesDropped)
	e.Counter("raft_messages_held", "Raft messages held until a split created their replica.",
		m.MessagesHeld)
	e.Counter("raft_messages_unsent", "Raft messages that the transport rejected, or whose recipient has no known address.", m.MessagesUnsent)
	e.Counter("raft_frames_refused", "Frames rejected because their timestamp was too far ahead of this node's clock.", m.FramesRefused)
	e.Counter("raft_unborn_answers", "Replies telling a leader that a replica is uninitialized and needs a snapshot.", m.UninitializedReplies)
	e.Counter("raft_gone_notices", "Notices to other nodes that one of their replicas was removed from its range.", m.GoneNotices)

	e.Counter("raft_proposals", "Proposals accepted by local leaders. One proposal may hold many entries.",
		m.Proposals)
	e.Counter("raft_proposals_dropped", "Proposals rejected because of backpressure from the disk or from replication, or during a leadership transfer.", m.ProposalsDropped)
	e.Counter("raft_entries_proposed", "Log entries proposed by local leaders.", m.EntriesProposed)
	e.Counter("raft_entries_appended", "Entries appended to the Raft log.", m.EntriesAppended)
	e.Counter("raft_entries_applied", "Log entries applied to the state machine.", m.EntriesApplied)
	e.Counter("raft_reads", "Reads that needed a quorum round because no lease covered them.", m.Reads)
	e.Counter("raft_read_rounds", "Quorum rounds that confirmed reads. One round may cover many reads.",
		m.ReadRequests)
	e.Counter("raft_truncations", "Raft log truncations.", m.Truncations)
	e.Counter("raft_truncations_forced", "Truncations of oversized logs that a replica still needed. That replica gets a snapshot instead.", m.ForcedTruncations)

	e.Counter("raft_snapshots_sent", "Snapshots that local leaders started to send.", m.SnapshotsSent)
	e.Counter("raft_snapshots_refused", "Snapshots postponed because too many were in progress or the recipient has no known address.", m.SnapshotsRefused)
	e.Counter("raft_snapshots_failed", "Snapshots that failed to arrive. They are sent again.",
		m.SnapshotsFailed)
	e.Counter("raft_catch_up_sent_bytes", "Size of the old log entries that this node has sent to lagging followers.", m.CatchUpBytes)
	e.Counter("raft_snapshots_installed", "Snapshots installed on this node.", m.SnapshotsInstalled)
	e.Counter("raft_replicas_halted", "Replicas that halted after an error, such as a disk error, or because they diverged. The node's log has the reason.", m.HaltedReplicas)
}

// Transport emits the node-to-node transport metrics.
func (e Emitter) Transport(m rpc.Metrics) {
	e.Counter("raft_frames_sent", "Frames of Raft messages sent to other nodes.", m.FramesOut)
	e.Counter("raft_frames_received", "Frames of Raft messages received from other nodes.", m.FramesIn)
	e.Counter("raft_messages_sent", "Raft messages sent to other nodes.", m.MessagesOut)
	e.Counter("raft_messages_received", "Raft messages received from other nodes.", m.MessagesIn)
	e.Counter("raft_messages_dropped", "Raft messages dropped because a send queue was full or a connection broke. Raft resends them.", m.Dropped)
	e.Counter("raft_sent_bytes", "Bytes of Raft frames sent.", m.BytesOut)
	e.Counter("raft_received_bytes", "Bytes of Raft frames received.", m.BytesIn)
	e.Counter("raft_frames_rejected", "Received frames rejected for a bad checksum, format or timestamp.", m.Rejected)
	e.Counter("raft_streams_lost", "Raft streams to other nodes that broke.",
		m.StreamsLost)
	e.Counter("support_requests_sent", "Support requests sent to other nodes.",
		m.SupportRequestsSent)
	e.Counter("support_requests_answered", "Support requests from other nodes that this node answered.",
		m.SupportRequestsAnswered)
	e.Counter("support_unsent", "Support datagrams that the operating system did not accept.",
		m.SupportUnsent)
	e.Counter("support_unheard", "Support datagrams ignored because they were corrupt, or came from another cluster or an unknown process.", m.SupportRefused)
	e.Counter("detour_passed_on", "Datagrams forwarded between two nodes that cannot reach each other directly.", m.Forwarded)
	e.Counter("snapshots_sent", "Range snapshots that other nodes received in full.",
		m.SnapshotsSent)
	e.Counter("snapshots_received", "Range snapshots received in full.", m.SnapshotsReceived)
	e.Counter("snapshot_sent_bytes", "Bytes of snapshots sent.", m.SnapshotBytesOut)
}

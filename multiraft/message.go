package multiraft

import (
	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/nodelease"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store"
)

// Message is one Raft message between replicas of a group, or a notice.
type Message struct {
	Range     ids.RangeID
	Raft      *raftpb.Message // immutable once sent or stepped; From and To are replica IDs
	ToLearner bool            // the sender's configuration has the receiver as a learner
	Truncate  ids.Index       // from a leader: entries at or below may be truncated
	// Gone, if set, marks the message as a removal notice, and Raft is nil. Any replica of Range on
	// the receiving node with an ID below Gone was permanently removed.
	Gone ids.ReplicaID
	// Epoch, in a MsgAppResp or MsgHeartbeatResp, acknowledges the receiver as leader of the
	// message's term. The sender has recorded that leader, and is bound to it by the promise with
	// this epoch between their nodes (docs/internals/leases.md, R1).
	Epoch nodelease.Epoch
	// Left, if set, marks the message as a departure notice, and Raft is nil: the sender is no
	// longer leader in the given term (R7). If Left has no term, the message is a halt notice, and
	// Truncate and Ask hold the index and term of the last entry that the sender knows to be
	// committed.
	Left Departure
	// Ask, if set, asks whether the receiver is still leader in term Ask. The query is sent as a
	// MsgHeartbeatResp with an obsolete term, which Raft ignores (R7, removal.go).
	Ask ids.Term
	// Sleep, if set, extends a departure notice or is a request; Raft is nil. See sleep.go.
	Sleep *Sleep
}

// Departure announces that a replica is no longer leader in Term or any earlier term. Without a
// term, it announces only that the replica has halted.
type Departure struct {
	Replica ids.ReplicaID // 0 if there is no departure
	Term    ids.Term      // 0 if the replica has halted
}

// Frame is a batch of messages from one node to another, with one clock stamp.
type Frame struct {
	From     ids.NodeID
	Stamp    hlc.Timestamp
	Messages []Message
}

// Transport is the interface to the network. Implementations stamp each frame with the
// clock's Peek after its last message was added.
type Transport interface {
	// Send queues messages for a node without blocking. It takes ownership of the elements of msgs,
	// but not of the slice. It returns false if it dropped them because the queue is full or the
	// node is unknown; the host then reports the peer to Raft as unreachable. It is called from any
	// goroutine.
	Send(to ids.NodeID, msgs []Message) bool
	// SendSnapshot streams a snapshot, closes it, and calls done exactly once, on any goroutine. A
	// nil error means that the receiver has installed it. SendSnapshot does not block and is safe
	// for concurrent use.
	SendSnapshot(to ids.NodeID, h *metapb.SnapshotHeader, s *store.OutgoingSnapshot,
		done func(error))
}

// acceptable reports whether a message may come from the network. All other types are local to a
// replica, and the library does not filter all of them: MsgForgetLeader from a peer would make a
// follower vote too early. MsgSnap comes through DeliverSnapshot with its data, never in a frame.
func acceptable(m *raftpb.Message) bool {
	switch m.GetType() {
	case raftpb.MsgApp, raftpb.MsgAppResp,
		raftpb.MsgHeartbeat, raftpb.MsgHeartbeatResp,
		raftpb.MsgVote, raftpb.MsgVoteResp,
		raftpb.MsgPreVote, raftpb.MsgPreVoteResp,
		raftpb.MsgTimeoutNow:
	default:
		return false
	}
	// The library treats a message of term 0 as local, and one from a storage thread as a
	// storage response.
	from, to := m.GetFrom(), m.GetTo()
	return m.GetTerm() != 0 && from != 0 && to != 0 && from != to &&
		!raft.IsLocalMsgTarget(from) && !raft.IsLocalMsgTarget(to)
}

// isRequest reports whether a message expects a response, which makes it worth holding or answering
// for a replica that does not exist here yet.
func isRequest(t raftpb.MessageType) bool {
	switch t {
	case raftpb.MsgApp, raftpb.MsgHeartbeat, raftpb.MsgVote, raftpb.MsgPreVote:
		return true
	}
	return false
}

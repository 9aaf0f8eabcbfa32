package multiraft

import (
	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// A halted replica is silent, but its node is alive and keeps supporting the leader's node, so to
// the leader it would look like a quiescent follower. It therefore announces that it has halted:
// once to every replica it knows, and again to any leader that contacts it, in case the notice was
// lost. The notice is a Departure without a term. It includes the replica's commit point, because
// the replica may since have been removed while holding the only copy of some committed entries
// (divergence.go).
//
// The notice carries no information about terms and releases no follower (R7). Its only effect is
// that the leader stops counting the replica as active, for the lease or for configuration changes,
// despite its node's support, and calls Config.OnHalted. The replica's next ordinary message clears
// that state and triggers OnHalted again, since it shows that the replica was reloaded and the
// notice came from an earlier incarnation. A quiescent leader solicits such a message when it
// receives the notice.

// sendHalted notifies one node that this replica has halted.
func (g *Group) sendHalted(to ids.NodeID) {
	commit := g.status.Commit
	g.worker.emit(to, Message{
		Range: g.cfg.Range, Left: Departure{Replica: g.cfg.Replica},
		Truncate: commit, Ask: ids.Term(g.committedTerm(uint64(commit))),
	})
}

// announceHalt notifies the nodes of all other replicas that this replica has halted.
func (g *Group) announceHalt() {
	for i := range g.peers {
		if p := &g.peers[i]; p.replica != g.cfg.Replica && p.node != 0 {
			g.sendHalted(p.node)
		}
	}
}

func isAppendOrHeartbeat(m *raftpb.Message) bool {
	return m.GetType() == raftpb.MsgApp || m.GetType() == raftpb.MsgHeartbeat
}

// handleHalted processes the notice that a replica on another node has halted.
func (g *Group) handleHalted(from ids.NodeID, id ids.ReplicaID) {
	p := g.peer(id)
	if p == nil || p.node != from || p.halted || id == g.cfg.Replica {
		return
	}
	p.halted = true
	if !g.live() || !g.status.IsLeader {
		return
	}
	if p.support != nil {
		g.forgetAck(p, g.status.Term)
		g.publishLease()
	}
	g.requestAck(p)
	g.wake()
	g.host.cfg.OnHalted(g.cfg.Range)
}

// peerResumed handles the first message from a previously halted replica.
func (g *Group) peerResumed(p *peer) {
	p.halted = false
	if g.live() && g.status.IsLeader {
		g.host.cfg.OnHalted(g.cfg.Range)
	}
}

// notifyHaltedIfRemoved replies with a removal notice if a halt notice comes from a removed
// replica, which may have missed the original one. It reports whether the sender was removed.
func (s *worker) notifyHaltedIfRemoved(g *Group, from ids.NodeID, m *Message) bool {
	id := m.Left.Replica
	if id == 0 || m.Left.Term != 0 || g != nil && g.peer(id) != nil {
		return false
	}
	claim := commitClaim{index: uint64(m.Truncate), term: uint64(m.Ask)}
	return s.notifyIfRemoved(from, m.Range, id, claim)
}

// repeatHalted resends a halted replica's notice to a node whose support has resumed, since notices
// in either direction may have been lost.
func (g *Group) repeatHalted(n ids.NodeID) (notified bool) {
	for i := range g.peers {
		if p := &g.peers[i]; g.status.Halted && p.node == n && p.replica != g.cfg.Replica {
			g.sendHalted(n)
			return true
		}
	}
	return false
}

// pingRemovedHalted prompts a removed, halted replica to announce itself again, so that it can be
// notified of its removal. Other replicas send a removal query when they stop receiving messages
// (removal.go), but a halted one does not, and would keep its data until its node restarts. Every
// replica that applies the removal sends this prompt, so that at least one succeeds.
func (g *Group) pingRemovedHalted(p *peer) {
	switch {
	case !p.halted || p.learned || p.node == 0:
	case g.status.IsLeader:
		g.requestAck(p)
	default:
		g.sendQuery(p.node, p.replica, 0)
	}
}

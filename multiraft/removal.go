package multiraft

import (
	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// A voter that missed its own removal campaigns, and the replicas that receive its requests notify
// it. A learner never campaigns, and the leader that removed it stops sending to it. It would keep
// its data forever, and block snapshots of other ranges that overlap its span. So a learner that
// has received nothing from a leader for queryTicks periodically queries the replicas it knows.
// Messages from non-leaders do not reset that timer, because they may have been removed too and
// could keep each other alive forever.
//
// The query is a heartbeat response in a term that is always obsolete, so Raft drops it and it
// confirms nothing. It conveys only that this replica exists, and its commit point. A receiver that
// knows of the removal replies with a notice (Group.receive); other receivers treat it as a
// keep-alive.

// Querying known replicas is not always enough. They may all have been removed in turn without
// learning of this replica's removal, and this node may share no group with the nodes that now hold
// the range. The replica therefore also occasionally queries all other nodes, in rotation.
// Eventually it reaches a node where the range was merged away, or one whose replica knows the
// current membership.

const (
	// queryTicks is how long a learner waits for a leader's message before querying.
	queryTicks = 50
	// queryAllTicks is the interval between queries to other nodes, and queryFanout is the number
	// of nodes queried each time.
	queryAllTicks = 8 * queryTicks
	queryFanout   = 16
)

// queryTerm is below every term in which a leader was elected.
const queryTerm = 1

// maybeQueryRemoval asks other replicas whether this one was removed, if a query is due, or came
// due while the group slept in an election queue. It is called on every tick.
func (g *Group) maybeQueryRemoval() {
	silent, elapsed := g.worker.now-g.lastLeaderMessage, uint64(1)
	if g.sleptAt != 0 {
		elapsed, g.sleptAt = g.worker.now-g.sleptAt, 0
	}
	due := func(interval uint64) bool { return silent >= interval && silent%interval < elapsed }
	if !due(queryTicks) || g.incoming != nil {
		return
	}
	for i := range g.peers {
		p := &g.peers[i]
		if p.replica == g.cfg.Replica || p.node == 0 || g.isVoter(uint64(g.cfg.Replica)) {
			continue // a voter finds out by campaigning
		}
		g.sendQuery(p.node, p.replica, 0)
	}
	if due(queryAllTicks) {
		g.queryOtherNodes(silent / queryAllTicks)
	}
}

// queryOtherNodes sends a removal query to up to queryFanout nodes, chosen in rotation by round.
func (g *Group) queryOtherNodes(round uint64) {
	// The recipient's replica ID is unknown, so use the lowest ID other than this replica's. If the
	// ID were higher than the recipient's own, the recipient would conclude that it had been
	// replaced.
	lowest := ids.ReplicaID(1)
	if g.cfg.Replica == lowest {
		lowest++
	}
	nodes := g.host.cfg.Nodes()
	for i := range uint64(min(len(nodes), queryFanout)) {
		n := nodes[(round*queryFanout+i)%uint64(len(nodes))]
		if n != g.host.cfg.Node {
			g.sendQuery(n, lowest, 0)
		}
	}
}

// QueryRemoval asks another replica whether this one was removed.
func (g *Group) QueryRemoval(n ids.NodeID, replica ids.ReplicaID) { g.sendQuery(n, replica, 0) }

// queryLeader asks the recorded leader whether it is still leader (R7), because its departure
// notice is sent only once and may have been lost.
func (g *Group) queryLeader() { g.sendQuery(g.record.node, g.record.leader, g.record.term) }

func (g *Group) sendQuery(n ids.NodeID, replica ids.ReplicaID, leads ids.Term) {
	m := &raftpb.Message{
		Type: raftpb.MsgHeartbeatResp.Enum(), Term: new(uint64(queryTerm)),
		From: new(uint64(g.cfg.Replica)), To: new(uint64(replica)),
		LogTerm: new(uint64(g.status.Term)),
	}
	g.attachCommit(m, uint64(g.status.Commit)) // for withholdRemoval
	g.worker.emit(n, Message{Range: g.cfg.Range, Ask: leads, Raft: m})
}

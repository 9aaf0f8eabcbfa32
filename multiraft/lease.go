package multiraft

import (
	"slices"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/nodelease"
)

// This file implements the leader's side of a lease (docs/internals/leases.md). A lease is never
// explicitly granted and has no stored expiry. Instead, each read computes whether the lease is
// held, from the state published here (which replicas acked this leader, under which promise) and
// from package nodelease (which promises are still valid). No per-group state needs periodic
// renewal.

// LeaseState is the result of Group.Lease.
type LeaseState uint8

// Lease states. Only LeaseHeld allows a read to be served locally.
const (
	LeaseNone LeaseState = iota // not held: use Read (ReadIndex)
	// held, but the read timestamp exceeds the granted ceilings: use Read
	LeaseShort
	LeaseHeld
)

// lease is the immutable state that a leader publishes. It exists only while this replica is
// leader, has applied an entry of its term (R8), and has not started a leadership transfer in that
// term (R5).
type lease struct {
	term ids.Term
	// voters and outgoing are the halves of the applied configuration; outgoing is empty unless it
	// is joint. An expiry computed under an earlier configuration is never reused (R1). The
	// leader's applied configuration is at most one change behind that of any electable replica,
	// and the quorums of consecutive configurations intersect, but those of configurations two
	// changes apart need not.
	voters, outgoing []holder
}

// holder is a voter whose support may count toward the lease. A nil peer denotes this replica,
// which always counts.
type holder struct {
	peer  *nodelease.Peer
	epoch nodelease.Epoch // epoch acked in this term, or 0
}

// Lease reports whether this replica holds the lease of a term for a read at ts, or in general if
// ts is 0. It is lock-free and safe for concurrent use. REQUIRES: the caller has chosen ts and
// advanced the clock to it (R9c).
//
// The order matters (R8): the published lease is loaded first, and the clock is read afterwards. A
// leader withdraws its lease before sending any message that ends its leadership, so a read that
// starts after such a message has taken effect sees no lease.
func (g *Group) Lease(term ids.Term, ts hlc.Timestamp) LeaseState {
	l := g.lease.Load()
	if l == nil || l.term != term {
		return LeaseNone
	}
	t := g.host.cfg.Support
	now := t.Now()
	held, short := quorum(l.voters, now, ts)
	if held || short {
		heldOut, shortOut := quorum(l.outgoing, now, ts)
		held, short = held && heldOut, (held || short) && (heldOut || shortOut)
	}
	switch {
	case g.cachedExpiry.holds(term, l, now), held:
		return LeaseHeld
	case short:
		t.RequestNow()
		return LeaseShort
	}
	return LeaseNone
}

// quorum checks one half of a possibly joint configuration. held is true if a majority of its
// voters supports a read at ts; short is true if a majority would do so with higher timestamp
// ceilings. See R1, R4 and R9c.
func quorum(half []holder, now leaseTime, ts hlc.Timestamp) (held, short bool) {
	if len(half) == 0 {
		return true, true
	}
	counted, low, need := 0, 0, len(half)/2+1
	for i := 0; i < len(half) && counted < need; i++ { // each peer costs a reading of the clock
		h := &half[i]
		if h.peer == nil {
			counted++
			continue
		}
		epoch := h.epoch
		if canary.On(canary.LeaseCountsNodes) {
			epoch = h.peer.View().Epoch
		}
		if epoch == 0 {
			continue
		}
		ok, onlyCeiling := h.peer.Counts(epoch, now, ts)
		if ok {
			counted++
		} else if onlyCeiling {
			low++
		}
	}
	return counted >= need, counted+low >= need
}

// publishLease rebuilds the lease from the current state. It must be called whenever an input
// changes, before any message that reveals the change is sent.
func (g *Group) publishLease() {
	ownTerm := g.appliedTerm == uint64(g.status.Term) || canary.On(canary.LeaseBeforeOwnTerm)
	if !g.status.IsLeader || g.status.Halted || g.detached || !ownTerm ||
		g.relinquished == g.status.Term {
		if g.lease.Load() != nil {
			g.lease.Store(nil)
		}
		return
	}
	l := &lease{term: g.status.Term}
	l.voters = g.holders(g.conf.Voters)
	l.outgoing = g.holders(g.conf.VotersOutgoing)
	g.lease.Store(l)
}

func (g *Group) holders(voters []uint64) []holder {
	if len(voters) == 0 {
		return nil
	}
	half := make([]holder, 0, len(voters))
	for _, v := range voters {
		switch p := g.peer(ids.ReplicaID(v)); {
		case ids.ReplicaID(v) == g.cfg.Replica:
			half = append(half, holder{})
		case p == nil || p.support == nil:
			half = append(half, holder{peer: unknownPeer(), epoch: 0})
		default:
			half = append(half, holder{peer: p.support, epoch: p.ack})
		}
	}
	return half
}

// unknownPeer returns a placeholder for a voter whose node is unknown.
func unknownPeer() *nodelease.Peer { return (*nodelease.Table)(nil).Peer(0) }

// noteAck records the parts of a follower's response that Raft does not use: the epoch of its ack
// (R1), and its commit index. It also notes the follower's progress, for transit.go.
func (g *Group) noteAck(sender ids.ReplicaID, m *Message) {
	p := g.peer(sender)
	if p == nil || !g.status.IsLeader || m.Raft.GetTerm() != uint64(g.status.Term) {
		return
	}
	p.committed = max(p.committed, m.Raft.GetCommit())
	g.noteMatch(p, m.Raft)
	// A delayed response must not overwrite an ack from a newer epoch, because an idle group would
	// never receive another ack to restore it.
	if m.Epoch <= p.ack || p.support == nil {
		return
	}
	// A new epoch may come from a new incarnation, whose commit index can be lower.
	p.committed = m.Raft.GetCommit()
	if p.ack == 0 {
		p.support.NoteAck(g.ackHash(sender, g.status.Term), 1)
	}
	p.ack = m.Epoch
	g.publishLease()
}

// forgetAck drops a follower's ack for a term.
func (g *Group) forgetAck(p *peer, term ids.Term) {
	if p.ack != 0 {
		p.support.NoteAck(g.ackHash(p.replica, term), -1)
	}
	p.ack, p.committed, p.match, p.transit = 0, 0, 0, transit{}
}

func (g *Group) ackHash(follower ids.ReplicaID, term ids.Term) uint64 {
	return nodelease.GroupHash(g.cfg.Range, follower, term)
}

// relinquish permanently gives up this term's lease ahead of a leadership transfer (R5). It must be
// called before MsgTimeoutNow is sent, because promises do not block the transferee's votes. The
// lease does not return if Raft aborts the transfer, since the message may still arrive. Until the
// term changes, the leader serves reads by ReadIndex and retries the transfer (retryTransfer).
func (g *Group) relinquish() {
	if canary.On(canary.LeaseKeptInTransfer) || g.relinquished == g.status.Term {
		return
	}
	g.relinquished = g.status.Term
	g.publishLease()
	g.wake()
}

// updateWanted registers the nodes that share this group with package nodelease. A follower needs
// no support, but requesting it lets the other nodes know that this one is alive (see rank).
func (g *Group) updateWanted() {
	for i := range g.peers {
		p := &g.peers[i]
		shared := !g.detached && p.member && p.replica != g.cfg.Replica
		if shared != p.wanted && p.node != 0 {
			g.wantPeer(p, shared)
		}
	}
}

func (g *Group) wantPeer(p *peer, wanted bool) {
	p.wanted = wanted
	delta := -1
	if wanted {
		delta = 1
	}
	g.host.cfg.Support.Want(p.node, delta)
}

// setPeerNode sets a peer's node and its nodelease entry.
func (g *Group) setPeerNode(p *peer, n ids.NodeID) {
	if p.node == n && p.support != nil {
		return
	}
	if p.support != nil {
		g.forgetAck(p, g.status.Term)
	}
	if p.wanted {
		g.wantPeer(p, false)
	}
	p.node, p.support = n, nil
	if n != 0 {
		p.support = g.host.cfg.Support.Peer(n)
	}
}

// dropPeer releases a peer that is no longer a replica of the range.
func (g *Group) dropPeer(p *peer) {
	if p.support != nil {
		g.forgetAck(p, g.status.Term)
	}
	if p.wanted {
		g.wantPeer(p, false)
	}
}

// present reports whether a leader should wait for this follower: it has not halted, and its node
// currently supports this one (nodelease.Peer.Present).
func (p *peer) present() bool {
	return p.support != nil && !p.halted && p.support.Present()
}

// isMember reports whether a replica is in the applied configuration, in any role.
func (g *Group) isMember(id uint64) bool {
	c := g.conf
	return slices.Contains(c.Voters, id) || slices.Contains(c.VotersOutgoing, id) ||
		slices.Contains(c.Learners, id) || slices.Contains(c.LearnersNext, id)
}

func (g *Group) isVoter(id uint64) bool {
	return slices.Contains(g.conf.Voters, id) || slices.Contains(g.conf.VotersOutgoing, id)
}

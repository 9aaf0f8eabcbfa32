package multiraft

import (
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/nodelease"
)

// Raft's timers do not decide when a leaderless group campaigns. A failed node can leave ten
// thousand groups without a leader, and independent timers would cause a storm of colliding
// elections. Instead each voter computes its own rank. The first rank campaigns as soon as its
// worker has a free slot, since a worker limits its concurrent elections. Groups with waiting
// clients go first (PrioritizeElection), followed by recently used ones. Elections that are
// unlikely to succeed are handled separately (electUnlikely). The other voters wait in rank order,
// and wait longer when more groups are queued. Ranks affect only liveness: if two voters disagree
// about them, or the first cannot win, elections merely collide or are briefly delayed.

// rank returns this replica's zero-based position in the order in which voters campaign. The lost
// leader, identified by gone (0 if none), and voters presumed dead are excluded. The order varies
// by range, which spreads a failed node's groups over the remaining nodes. A replica with parked
// applies cannot serve requests, so it ranks last.
func (g *Group) rank(gone ids.ReplicaID) int {
	mine := shuffle(g.cfg.Range, g.cfg.Replica)
	rank, others := 0, 0
	for i := range g.peers {
		p := &g.peers[i]
		if p.replica == g.cfg.Replica || p.replica == gone || !g.isVoter(uint64(p.replica)) ||
			!p.isLive() {
			continue
		}
		others++
		if other := shuffle(g.cfg.Range, p.replica); other < mine {
			rank++
		}
	}
	if len(g.parked) > 0 {
		rank += others + 1
	}
	return rank
}

// isLive reports whether a peer is presumed alive: it is not known to have halted, and its node is
// not known to be dead.
func (p *peer) isLive() bool { return p.support != nil && !p.halted && isLive(p.support) }

// isLive reports whether a node is presumed alive: it supports this node, holds a promise from it,
// or has never supported it.
func isLive(p *nodelease.Peer) bool {
	return p.Promise() != 0 || p.Present() || p.View().Epoch == 0
}

// IsLive reports whether a node is presumed alive. It reflects a failure immediately, before the
// individual groups learn that they have lost their leader. It is cheap and safe for concurrent
// use.
func (h *Host) IsLive(n ids.NodeID) bool { return isLive(h.cfg.Support.Peer(n)) }

// IsPresent is IsLive without the presumption about a node that has never supported this one. It is
// safe for concurrent use.
func (h *Host) IsPresent(n ids.NodeID) bool {
	p := h.cfg.Support.Peer(n)
	return p.Promise() != 0 || p.Present()
}

func shuffle(r ids.RangeID, id ids.ReplicaID) uint64 { return nodelease.GroupHash(r, id, 0) }

// electionTimeout returns a randomized number of ticks to wait for a leader's next message or for
// an election to finish: one to two election timeouts, plus one more if applies are parked.
func (g *Group) electionTimeout() uint64 {
	const e = electionTicks
	g.tries++
	if len(g.parked) > 0 {
		return 2*e + nodelease.GroupHash(g.cfg.Range, g.cfg.Replica, ids.Term(g.tries))%e
	}
	return e + nodelease.GroupHash(g.cfg.Range, g.cfg.Replica, ids.Term(g.tries))%e
}

// leaderLost clears the record of a leader whose promise was withdrawn, and schedules the group's
// election.
func (g *Group) leaderLost() {
	gone := g.record.leader
	asked := g.hasDeferred()
	hopeless := asked && g.logAheadOf(g.deferred)
	g.awaited = awaited{leader: gone, term: g.record.term, abandoned: true}
	g.unfollow()
	if !g.live() || !g.promotable() {
		return
	}
	rank := uint64(g.rank(gone))
	switch {
	case hopeless:
		rank = 0 // the current candidate's log is behind, so campaign immediately
	case asked:
		rank++ // another replica is already campaigning
	}
	if rank == 0 {
		g.worker.nominate(g)
		return
	}
	g.deadline = g.worker.now + rank*backupTicks
	if !g.prioritized.Load() {
		// allow for the first-ranked voter's election queue, assumed to be as long as ours
		g.deadline += uint64(len(g.worker.recent)+len(g.worker.nominees)) / nomineesPerTick
	}
}

// promotable reports whether Raft would allow this replica to campaign.
func (g *Group) promotable() bool {
	return g.isVoter(uint64(g.cfg.Replica)) && g.applied > 0 && g.incoming == nil
}

// tickFollower nominates the group if it has waited long enough for a leader, and reports whether
// the group stays awake.
func (g *Group) tickFollower() bool {
	if !g.host.cfg.Support.MayVote() {
		return true
	}
	if g.electing && !g.mayWin() {
		g.endElection() // another voter was lost; free the slot for a group that can win
	}
	if g.nominated && !g.electing && g.awaited.abandoned && g.status.Leader == 0 {
		// It has nothing to do until startElection wakes it. After a restart the queues hold every
		// group, and ticking them all would leave no time for elections.
		g.sleptAt = g.worker.now
		return false
	}
	if g.promotable() && g.worker.now >= g.deadline {
		g.endElection()
		g.awaited.abandoned = true
		g.worker.nominate(g)
	}
	return true
}

// nominate queues a group for an election. While it is queued, the group reports that it has no
// leader; see PrioritizeElection.
func (s *worker) nominate(g *Group) {
	g.forgetLeader()
	s.queue(g)
	g.deadline = s.now + g.electionTimeout()
	if g.nominated {
		return
	}
	g.nominated = true
	switch {
	case g.prioritized.Load():
		s.urgent = append(s.urgent, g)
	case s.now-g.lastMessage <= recentTicks:
		s.recent = append(s.recent, g)
	default:
		s.nominees = append(s.nominees, g)
	}
}

// Nominate queues an election like GroupConfig.Campaign, unless the group knows a leader or is
// campaigning. It must run on the group's worker.
func (g *Group) Nominate() {
	if g.live() && g.status.Leader == 0 && !g.electing {
		g.worker.nominate(g)
	}
}

// PrioritizeElection signals that a client is waiting for this group to elect a leader, so the
// group campaigns ahead of those without waiting clients. After a node failure, that can make it
// the first of ten thousand elections instead of the last. It is safe for concurrent use, and
// repeated calls are nearly free.
func (g *Group) PrioritizeElection() {
	if g.prioritized.Load() || g.prioritized.Swap(true) {
		return
	}
	g.worker.inbox.push(item{kind: itemControl, control: func(s *worker) {
		if g.record.leader != 0 && g.live() && !g.bound() {
			// the promise was withdrawn, but the event has not been delivered to this group yet
			g.leaderLost()
		} else if g.nominated { // already queued for election; electFrom skips the duplicate entry
			s.urgent = append(s.urgent, g)
		}
		switch {
		case g.nominated || g.electing:
		case g.awaited.abandoned && !g.status.IsLeader && g.rn.BasicStatus().Lead == 0:
			// The group is waiting for another voter to campaign. Its deadline allowed for that
			// voter's election queue, but a prioritized group jumps the queue, so remove the extra
			// delay.
			g.deadline = min(g.deadline, s.now+uint64(max(1, g.rank(g.awaited.leader)))*backupTicks)
		case g.status.Leader != 0: // a leader was elected in the meantime
			g.prioritized.Store(false)
		}
	}})
}

// elect starts elections for nominated groups while slots are free.
func (s *worker) elect() {
	s.urgent = s.electFrom(s.urgent, false)
	s.recent = s.electFrom(s.recent, true)
	s.nominees = s.electFrom(s.nominees, true)
}

// hasElectionSlot reports whether another election may start. Quiet elections, which no client is
// waiting for, have their own slots. Otherwise urgent elections could occupy every slot while
// waiting for a quiet one: a replica that lacks an entry cannot win, and the replica that can may
// be queued as quiet on its own node.
func (s *worker) hasElectionSlot(quiet bool) bool {
	if quiet {
		return s.quiet < quietElections
	}
	return s.electing-s.quiet < maxElections
}

// electUnlikely runs once per tick and starts elections that will probably fail because too many
// voters appear dead. If two of five nodes are lost, there are thousands of these, each running
// until it times out, and they must not occupy the slots of winnable elections. They are still
// attempted because the voters may be alive even though their nodes' support has lapsed.
func (s *worker) electUnlikely() {
	n := min(len(s.unlikely), unlikelyPerTick)
	for _, g := range s.unlikely[:n] {
		if g.nominated {
			g.nominated = false
			s.startElection(g, false)
		}
	}
	s.unlikely = slices.Delete(s.unlikely, 0, n)
}

// electFrom starts elections while slots are free, and returns the groups that are still waiting.
func (s *worker) electFrom(list []*Group, quiet bool) []*Group {
	n := 0
	for n < len(list) && s.hasElectionSlot(quiet) {
		g := list[n]
		list[n] = nil
		n++
		if !g.nominated {
			continue // duplicate entry; already handled from another queue
		}
		if g.mayWin() {
			g.nominated = false
			s.startElection(g, true)
			if quiet && g.electing && !g.quiet {
				g.quiet = true
				s.quiet++
			}
		} else {
			s.unlikely = append(s.unlikely, g)
			s.resumeTicks()
		}
	}
	if n == len(list) {
		return nil
	}
	return list[n:]
}

// mayElect reports whether a queued election can start.
func (s *worker) mayElect() bool {
	return len(s.recent)+len(s.nominees) > 0 && s.hasElectionSlot(true) ||
		len(s.urgent) > 0 && s.hasElectionSlot(false)
}

// startElection campaigns, unless a leader appeared while the group was queued. If counted is set,
// the election occupies a slot.
func (s *worker) startElection(g *Group, counted bool) {
	if !g.live() || g.bound() {
		return
	}
	if g.wake(); !g.promotable() {
		return
	}
	st := g.rn.BasicStatus()
	if st.Lead != 0 && !g.abandoned(st.Lead, ids.Term(st.HardState.GetTerm())) {
		return
	}
	if !s.host.cfg.Support.MayVote() {
		g.deadline = s.now // retry once the boot wait is over (R6)
		return
	}
	if counted && !g.electing {
		g.electing = true
		s.electing++
	}
	s.metrics.campaigns.Add(1)
	g.deadline = s.now + g.electionTimeout()
	g.Campaign()
}

// mayWin reports whether a quorum of voters is presumed alive.
func (g *Group) mayWin() bool {
	for _, half := range [...][]uint64{g.conf.Voters, g.conf.VotersOutgoing} {
		alive := 0
		for _, v := range half {
			p := g.peer(ids.ReplicaID(v))
			if ids.ReplicaID(v) == g.cfg.Replica || p != nil && p.isLive() {
				alive++
			}
		}
		if len(half) > 0 && alive <= len(half)/2 {
			return false
		}
	}
	return true
}

// endElection frees the group's election slot, whether the election was won, lost or abandoned.
func (g *Group) endElection() {
	if g.electing {
		g.electing = false
		g.worker.electing--
	}
	if g.quiet {
		g.quiet = false
		g.worker.quiet--
	}
}

// noteVote frees the group's election slot if this vote response means that the election is lost.
// The replica retries after its election timeout.
func (g *Group) noteVote(m *raftpb.Message) {
	if g.electing && m.GetReject() && g.rn.BasicStatus().RaftState == raft.StateFollower {
		g.endElection()
	}
}

// advanceElection makes this replica campaign sooner if it must reject a candidate whose log is
// behind: that candidate cannot win, but this replica can. An election that this replica is already
// running continues, unless the candidate's later term ended it.
func (g *Group) advanceElection(m *raftpb.Message) {
	switch m.GetType() {
	case raftpb.MsgPreVote, raftpb.MsgVote:
	default:
		return
	}
	// Check Raft's own state: the loss of the leader is not published until this replica is
	// nominated.
	st := g.rn.BasicStatus()
	if st.Lead != 0 || g.bound() || !g.promotable() ||
		g.electing && st.RaftState != raft.StateFollower {
		return
	}
	if g.logAheadOf(m) {
		g.deadline = min(g.deadline, g.worker.now+1)
		g.wake()
	}
}

// logAheadOf reports whether this replica's log has entries that the candidate lacks.
func (g *Group) logAheadOf(m *raftpb.Message) bool {
	last, _ := g.log.LastIndex()
	term, err := g.log.Term(last)
	return err == nil &&
		(m.GetLogTerm() < term || m.GetLogTerm() == term && m.GetIndex() < last)
}

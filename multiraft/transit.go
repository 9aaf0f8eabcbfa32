package multiraft

import (
	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/ids"
)

// A leader must tell a lost append, which only heartbeats repair, from a slow one. A timeout
// cannot: under overload all appends are slow, and heartbeats would make them slower still.
//
// But all groups share one ordered stream to a node. An append therefore counts as lost if that
// node has answered one from a later tick, or if it answers none at all. A wrong guess costs only
// heartbeats. A group that always has appends in flight does not show which one was answered,
// so maxTransitTicks is the last resort.
//
// All times in this file are the first tick after the event, so that 0 means never.

// transit describes the appends that a follower has not answered.
type transit struct {
	since  uint64 // the oldest was sent at or before this time; 0 if there is none
	latest uint64 // when the newest was sent
	commit uint64 // the highest commit index that was sent
}

// answers describes a node's responses to the appends of one worker.
type answers struct {
	heard uint64 // when one of its followers last made progress
	sent  uint64 // when the newest answered append was sent
}

// noteSent records an append, which may be only a commit notification.
func (g *Group) noteSent(p *peer, m *raftpb.Message) {
	t := &p.transit
	t.latest, t.commit = g.worker.now+1, max(t.commit, m.GetCommit())
	if t.since == 0 {
		t.since = t.latest
	}
}

// noteMatch records a follower's response. REQUIRES: p.committed includes it.
func (g *Group) noteMatch(p *peer, m *raftpb.Message) {
	t, a, now := &p.transit, g.worker.answersOf(p.node), g.worker.now+1
	if m.GetType() == raftpb.MsgAppResp && !m.GetReject() && m.GetIndex() > p.match {
		p.match, t.since, a.heard = m.GetIndex(), now, now
		if p.needsSnapshot {
			g.noteSnapshotInstalled(p)
		}
	}
	if last, _ := g.log.LastIndex(); t.since != 0 && p.match >= last && p.committed >= t.commit {
		t.since, a.heard, a.sent = 0, now, max(a.sent, t.latest)
	}
}

// stalled reports, during a tick, whether a follower lacks something that is not on its way.
func (g *Group) stalled(p *peer, last uint64) bool {
	s, since := g.worker, p.transit.since
	switch {
	case canary.On(canary.SteadyIgnoresStall):
		return false
	case since == 0:
		return p.match < last
	}
	a := s.answersOf(p.node)
	return a.sent > since || s.now >= max(a.heard, since)+s.steadyTicks() ||
		s.now >= since+maxTransitTicks
}

func (s *worker) answersOf(n ids.NodeID) *answers { return &s.outboundTo(n).answers }

package multiraft

import (
	"slices"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/nodelease"
)

// A node event affects every group with a replica on that node. An event walk delivers it to a
// worker's groups a few per pass, so that messages and syncs are not delayed.

// eventKind is the type of a node event.
type eventKind uint8

const (
	eventUnreachable    eventKind = iota // frames sent to the peer node were lost
	eventWithdrawn                       // this node withdrew its promise to the peer
	eventSupported                       // the peer's support resumed or has a new epoch
	eventUnsupported                     // the peer's support ended
	eventMismatch                        // the peer's digest differs from this node's
	eventBootWaitOver                    // this node's boot wait ended
	eventOldEntries                      // local log entries pin old journal segments
	eventOldDormantLogs                  // the same, for the logs of dormant replicas
)

// eventWalk is an event that is being delivered to a worker's groups.
type eventWalk struct {
	kind eventKind
	node ids.NodeID
	next ids.RangeID // groups with lower range IDs have already received the event
}

// Unreachable reports that frames to a node were lost because its stream broke. It is safe for
// concurrent use.
func (h *Host) Unreachable(n ids.NodeID) { h.notifyGroups(eventUnreachable, n) }

// Withdrawn reports that the promise to a node has ended: groups that followed a leader there may
// elect another one. It is safe for concurrent use.
func (h *Host) Withdrawn(n ids.NodeID, _ nodelease.Reason) { h.notifyGroups(eventWithdrawn, n) }

// Supported reports that a node's support has resumed or has a new epoch. Local leaders request a
// new ack from their followers there. It is safe for concurrent use.
func (h *Host) Supported(n ids.NodeID, _ nodelease.Epoch) {
	h.notePresent(n)
	h.notifyGroups(eventSupported, n)
}

// Unsupported reports that a node's support has ended, rather than briefly lapsed. It is safe for
// concurrent use.
func (h *Host) Unsupported(n ids.NodeID) { h.notifyGroups(eventUnsupported, n) }

// Mismatch reports that this node's digest has differed from n's for some time. Each local replica
// that follows a leader on n then checks whether it is still the leader. It is safe for concurrent
// use.
func (h *Host) Mismatch(n ids.NodeID) { h.notifyGroups(eventMismatch, n) }

// MayVote notifies the groups that the boot wait is over. It is safe for concurrent use.
func (h *Host) MayVote() { h.notifyGroups(eventBootWaitOver, 0) }

// RewriteOldEntries makes the groups truncate or rewrite entries that pin old journal segments.
// Call it, from any goroutine, while Store.HasOldEntries returns true.
func (h *Host) RewriteOldEntries() {
	h.notifyGroups(eventOldEntries, 0)
	h.notifyGroups(eventOldDormantLogs, 0)
}

func (h *Host) notifyGroups(k eventKind, n ids.NodeID) {
	for _, s := range h.workers {
		s.inbox.push(item{kind: itemControl, control: func(s *worker) { s.walk(k, n) }})
	}
}

// walk starts an event walk, or restarts it if it is already in progress.
func (s *worker) walk(k eventKind, n ids.NodeID) {
	for i := range s.walks {
		if s.walks[i].kind == k && s.walks[i].node == n {
			s.walks[i].next = 0
			return
		}
	}
	s.walks = append(s.walks, eventWalk{kind: k, node: n})
}

// continueWalks delivers each pending event to a bounded number of groups. Events are interleaved,
// so that a withdrawal, which triggers elections, never waits for a broken-stream event to reach
// every group.
func (s *worker) continueWalks() {
	for i := 0; i < len(s.walks); {
		if s.continueWalk(&s.walks[i]) {
			s.walks = slices.Delete(s.walks, i, i+1)
			continue
		}
		i++
	}
}

// continueWalk advances one walk and reports whether it is done.
func (s *worker) continueWalk(w *eventWalk) bool {
	if w.kind == eventOldDormantLogs {
		return s.continueDormantWalk(w)
	}
	done, visited, busy := true, 0, 0
	s.order.Ascend(w.next, func(id ids.RangeID, g *Group) bool { // no event adds or removes a group
		if visited == groupsPerPass || busy == eventsPerPass {
			done, w.next = false, id
			return false
		}
		visited++
		// Halted groups also receive eventOldEntries, because their logs pin journal segments too.
		if (g.live() || w.kind == eventOldEntries) && g.handleEvent(w.kind, w.node) ||
			w.kind == eventSupported && g.repeatHalted(w.node) {
			busy++
		}
		return true
	})
	return done
}

// handleEvent delivers an event to a group, and reports whether the group had to act.
func (g *Group) handleEvent(k eventKind, n ids.NodeID) bool {
	leads := g.status.IsLeader && g.hasMemberOn(n)
	follows := g.record.leader != 0 && g.record.node == n
	switch {
	case k == eventUnreachable && leads && g.active:
		// A quiescent leader has nothing in flight: its live followers had acknowledged everything,
		// and the others are contacted when their support resumes.
		g.reportUnreachable(n)
	case k == eventWithdrawn && follows && !g.bound():
		g.leaderLost()
	case k == eventSupported && leads:
		g.supportBegan(n)
	case k == eventUnsupported && leads && g.active:
		g.beginSilence(n)      // it may have woken since the failure
		g.reportUnreachable(n) // messages may have been lost
	case k == eventUnsupported && leads:
		g.beginSilence(n)
		if g.Lease(g.status.Term, 0) != LeaseHeld {
			g.wake() // CheckQuorum decides whether it stays leader
		}
	case k == eventMismatch && follows && g.bound():
		g.queryLeader()
	case k == eventBootWaitOver && !g.status.IsLeader && !g.bound():
		g.stepDeferred()
	case k == eventOldEntries:
		return g.rewriteOldEntries()
	default:
		return false
	}
	return true
}

// beginSilence dates the silence of a quiescent leader's followers from their node's failure.
func (g *Group) beginSilence(n ids.NodeID) {
	for i := range g.peers {
		if g.peers[i].node == n {
			g.peers[i].seen, g.peers[i].activeUntil = g.worker.now, 0
		}
	}
}

func (g *Group) hasMemberOn(n ids.NodeID) bool {
	for i := range g.peers {
		if g.peers[i].node == n && g.peers[i].member {
			return true
		}
	}
	return false
}

// supportBegan asks the followers on a node to ack this leader under the current epoch. Their
// responses also make Raft resume replication to them.
func (g *Group) supportBegan(n ids.NodeID) {
	for i := range g.peers {
		p := &g.peers[i]
		if p.node != n || !p.member || p.replica == g.cfg.Replica || p.support == nil {
			continue
		}
		last, _ := g.log.LastIndex()
		if p.ack != p.support.View().Epoch || p.committed < last || g.isProbing(p) {
			g.requestAck(p)
			g.wake()
		}
	}
}

// reportUnreachable tells Raft that messages to a node may have been lost. Raft switches to
// probing, and sends nothing until the peer answers a heartbeat.
func (g *Group) reportUnreachable(n ids.NodeID) {
	for i := range g.peers {
		if g.peers[i].node == n {
			g.rn.ReportUnreachable(uint64(g.peers[i].replica))
		}
	}
}

package multiraft

import (
	"errors"
	"fmt"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store"
)

// This file detects divergence: two replicas of a range that disagree about what was committed.
// That cannot happen while every disk keeps what it has synced, because an elected leader has all
// committed entries (Raft's leader completeness). Divergence therefore means that a disk was rolled
// back, its replica helped elect a leader that lacks committed entries, and acknowledged writes are
// missing from that leader. Raft does not check for this. It would treat the commit index of a
// follower that still has the entries as a match and count it toward different writes, or overwrite
// that follower with a snapshot.
//
// The check compares an entry that one side knows to be committed, by index and term, which
// together identify the entry and all earlier ones. An index alone proves little, since the new
// leader's log may have grown past it. Both sides check:
//
//   - The leader checks every response, which carries the follower's commit index and that entry's
//     term (Group.emit). The terms of truncated entries come from store.TermStarts. A follower that
//     is installing a snapshot sends no term. The index then suffices until the new leader has sent
//     a higher one, because a follower cannot know of more committed entries than the leader had
//     when it was elected (Group.inherited).
//   - A follower checks every append and snapshot that starts or ends within its committed prefix.
//
// Messages from earlier terms prove nothing and are not checked. A replica that finds a
// contradiction halts and notifies its node, which persists the evidence and spreads it to the
// other nodes (package server). The range stops serving, all replicas are preserved, and an
// administrator chooses which history to keep. Halting loses nothing: a halted replica can still
// report the history that it holds.

// errDiverged is the reason for halting a replica of a diverged range.
var errDiverged = errors.New("replicas of the range disagree about what was committed")

// lastIndex returns the log's last index, including entries that are not staged yet.
func (g *Group) lastIndex() uint64 {
	if n := len(g.unstaged); n > 0 {
		return g.unstaged[n-1].GetIndex()
	}
	last, _ := g.log.LastIndex()
	return last
}

// committedTerm returns the term of a committed entry, or 0 if it is unknown. A Ready can deliver a
// commit index together with the entries that it covers, and until they are staged the log still
// holds the entries that they overwrite. During a snapshot install, Raft has the snapshot's commit
// index while the log has the old entries, so the result is 0.
func (g *Group) committedTerm(index uint64) uint64 {
	if g.log == nil || g.incoming != nil {
		return 0 // g.log is nil if it failed to load
	}
	if n := len(g.unstaged); n > 0 && g.unstaged[0].GetIndex() <= index {
		if i := index - g.unstaged[0].GetIndex(); i < uint64(n) {
			return g.unstaged[i].GetTerm()
		}
		return 0
	}
	if uint64(g.applied) == index {
		return g.appliedTerm
	}
	term, err := g.log.Term(index)
	if err != nil {
		return 0
	}
	return term
}

// pastTerm returns the term of an entry, even a truncated one, or 0 if it is unknown.
func (g *Group) pastTerm(index uint64) uint64 {
	if term, err := g.log.Term(index); err == nil {
		return term
	}
	past, err := g.log.TermStarts(ids.Index(index))
	if err != nil {
		g.host.cfg.Logger.Warn("cannot read the term history", "range", g.cfg.Range, "error", err)
		return 0
	}
	return uint64(past.TermAt(ids.Index(index)))
}

// checkDivergence compares a message with this replica's log and reports whether the range has
// diverged. If so, the replica has halted and the message must not be stepped.
func (g *Group) checkDivergence(from ids.NodeID, m *raftpb.Message) bool {
	if m.GetTerm() < uint64(g.status.Term) || canary.On(canary.ContestIgnored) {
		return false
	}
	switch m.GetType() {
	case raftpb.MsgAppResp, raftpb.MsgHeartbeatResp:
		return g.status.IsLeader && m.GetTerm() == uint64(g.status.Term) &&
			g.lacksFollowerCommit(from, m)
	case raftpb.MsgApp:
		return g.appendContradicts(from, m)
	}
	return false
}

// lacksFollowerCommit reports whether the leader's log lacks an entry that a follower knows to be
// committed.
func (g *Group) lacksFollowerCommit(from ids.NodeID, m *raftpb.Message) bool {
	p := g.peer(ids.ReplicaID(m.GetFrom()))
	if p == nil {
		return false
	}
	last, _ := g.log.LastIndex()
	index, term := m.GetCommit(), m.GetVote()
	if m.GetType() == raftpb.MsgAppResp && !m.GetReject() && m.GetIndex() > last {
		index, term = m.GetIndex(), 0 // the follower acknowledged an index past the end of this log
	}
	if term > uint64(g.status.Term) {
		// The response is for this term, but was sent after a later term began (see
		// Group.staleResponse). It proves nothing about this log.
		return false
	}
	own := uint64(0)
	switch first, _ := g.log.FirstIndex(); {
	case index > last:
	case term == 0:
		// The follower sent no term, so only its index can be checked. An index is plausible if
		// this log held it at election time, or if this leader sent it as a commit index. A peer
		// known only from its messages is not checked, because there is no record of what it was
		// sent.
		if p.learned || index <= max(g.inherited, p.commitSent) {
			return false
		}
	case index+1 < first && p.compared == g.status.Term:
		return false // read the term history once per follower and term
	default:
		if own = g.pastTerm(index); own == term || own == 0 {
			p.compared = g.status.Term
			return false
		}
	}
	g.reportDivergence(logEvidence(from, p.replica, index, term), g.ownEvidence(index, own, last))
	return true
}

// notifyIfRemoved reports whether the sender was removed. If so, it notifies the sender, unless the
// sender may hold committed entries that exist nowhere else.
func (s *worker) notifyIfRemoved(
	from ids.NodeID, r ids.RangeID, sender ids.ReplicaID, claim commitClaim,
) (gone bool) {
	next, gone := s.host.cfg.Gone(r, sender)
	if !gone {
		return false
	}
	withhold := true // the group is being replaced; leave the check to its replacement
	switch g := s.groups[r]; {
	case canary.On(canary.ContestIgnored):
		withhold = false
	case g != nil:
		withhold = g.withholdRemoval(from, sender, claim)
	case next == ids.EveryReplica:
		withhold = s.withholdRangeGone(from, r, sender, claim)
	}
	if !withhold {
		s.sendGone(from, r, sender, next)
	}
	return true
}

// withholdRemoval decides whether to withhold the removal notice from a replica that was removed
// while it was away, since the notice makes it delete its data. It returns false if, as far as can
// be known, this replica has everything that the sender knows to be committed. Otherwise either the
// range has diverged, or the decision is left to a replica that knows more.
//
// An unapplied local entry proves nothing, since it may be left over from a partitioned leader. A
// leader, however, has everything that was committed in earlier terms. If the sender has seen a
// later term, the leader steps down as it would for any message from that term. If it was still the
// latest leader, it is re-elected in a term high enough to decide.
func (g *Group) withholdRemoval(from ids.NodeID, sender ids.ReplicaID, claim commitClaim) bool {
	if g.status.Halted {
		return true // possibly because of this very divergence
	}
	index, term := claim.index, claim.term
	if term == 0 { // the sender does not know it; see committedTerm
		return false
	}
	if index > uint64(g.applied) {
		if !g.status.IsLeader {
			return true
		}
		if later := max(term, claim.latestTerm); later > uint64(g.status.Term) {
			g.advanceTerm(later)
			g.wake()
			g.worker.queue(g)
			return true
		}
	}
	last, own := g.lastIndex(), uint64(0)
	if index <= last {
		if own = g.pastTerm(index); own == term || own == 0 {
			return false
		}
	}
	knows, lacks := logEvidence(from, sender, index, term), g.ownEvidence(index, own, last)
	if g.cfg.Supersedes == nil || !g.cfg.Supersedes(knows, lacks) {
		g.reportDivergence(knows, lacks)
	}
	return true
}

// commitClaim is a replica's claim that an entry, and everything before it, is committed. The entry
// may have been proposed in an earlier term and committed in any term up to latestTerm, the latest
// that the replica has seen.
type commitClaim struct{ index, term, latestTerm uint64 }

// claimedCommit returns the claim that attachCommit put in a message, or the zero value.
func claimedCommit(m *raftpb.Message) (claim commitClaim) {
	switch m.GetType() {
	case raftpb.MsgPreVote, raftpb.MsgVote, raftpb.MsgPreVoteResp, raftpb.MsgVoteResp,
		raftpb.MsgAppResp, raftpb.MsgHeartbeatResp:
		// A candidate sends its next term; a removal query carries its latest term in LogTerm.
		return commitClaim{m.GetCommit(), m.GetVote(), max(m.GetTerm()-1, m.GetLogTerm())}
	}
	return commitClaim{}
}

// withholdRangeGone is like withholdRemoval for a range that no longer exists, because it was
// merged away or an administrator chose another history. Only a summary of its log remains
// (store.LogEnd). A replica that took part in the merge may have seen later, empty entries that
// this node did not; the sender's own node can determine whether that is the case.
func (s *worker) withholdRangeGone(
	from ids.NodeID, r ids.RangeID, sender ids.ReplicaID, claim commitClaim,
) bool {
	index, term := claim.index, claim.term
	if term == 0 {
		return false
	}
	end, err := s.host.cfg.Store.Log().LogEnd(r)
	if err != nil {
		s.host.cfg.Logger.Warn("cannot read the end-of-log record of a removed range", "range", r, "error", err)
		return true
	}
	if end.Behind && ids.Index(index) > end.Last {
		return true // this node's log was incomplete, so leave the check to another node
	}
	own := uint64(end.Terms.TermAt(min(ids.Index(index), end.Last)))
	if own == 0 || own == term && index <= uint64(end.Last) {
		return false
	}
	lacks := logEvidence(s.host.cfg.Node, ids.EveryReplica, index, own)
	lacks.LastIndex = uint64(end.Last)
	s.host.cfg.OnDivergence(&metapb.Contest{
		RangeId: uint64(r), Lacks: lacks, Knows: logEvidence(from, sender, index, term),
	})
	return true
}

// Extends reports whether this log is a continuation of another log, whose final entry is described
// by end. It also returns true if the local term at that index is unknown.
func (g *Group) Extends(end *metapb.Account) bool {
	if g.log == nil {
		return false
	}
	own := g.pastTerm(min(end.GetIndex(), end.GetLastIndex()))
	return own == end.GetTerm() || own == 0
}

// appendContradicts reports whether an append contradicts this follower's committed entries.
func (g *Group) appendContradicts(from ids.NodeID, m *raftpb.Message) bool {
	commit := uint64(g.status.Commit)
	index, term := m.GetIndex(), m.GetLogTerm()
	if index > commit || g.incoming != nil { // see committedTerm
		return false
	}
	// It is enough to check the last entry in the message that this replica has committed: if that
	// one matches, so do all earlier ones.
	if n := min(commit-index, uint64(len(m.GetEntries()))); n > 0 {
		index, term = index+n, m.GetEntries()[n-1].GetTerm()
	}
	own, err := g.log.Term(index)
	if err != nil || own == term {
		return false
	}
	last, _ := g.log.LastIndex()
	g.reportDivergence(g.ownEvidence(index, own, last),
		logEvidence(from, ids.ReplicaID(m.GetFrom()), index, term))
	return true
}

// snapshotContradicts reports whether a snapshot omits entries that this follower has committed,
// which installing it would destroy.
func (g *Group) snapshotContradicts(h *metapb.SnapshotHeader) bool {
	commit, last := uint64(g.status.Commit), uint64(0)
	if h.GetRaftTerm() < uint64(g.status.Term) || commit == 0 || canary.On(canary.ContestIgnored) {
		return false
	}
	index := min(commit, h.GetApplied().GetIndex())
	own, err := g.log.Term(index)
	term := uint64(store.TermStartsOf(h).TermAt(ids.Index(index)))
	if index == h.GetApplied().GetIndex() {
		term = h.GetApplied().GetTerm()
	}
	// Terms never decrease within a log, so a lower term at a later index is also a contradiction.
	if err != nil || (term == own || term == 0) && h.GetApplied().GetTerm() >= own {
		return false
	}
	last, _ = g.log.LastIndex()
	sender := logEvidence(ids.NodeID(h.GetFromNode()), ids.ReplicaID(h.GetFromReplica()),
		index, term)
	sender.LastIndex = h.GetApplied().GetIndex()
	g.reportDivergence(g.ownEvidence(index, own, last), sender)
	return true
}

func logEvidence(n ids.NodeID, r ids.ReplicaID, index, term uint64) *metapb.Account {
	return &metapb.Account{NodeId: uint64(n), ReplicaId: uint64(r), Index: index, Term: term}
}

func (g *Group) ownEvidence(index, term, last uint64) *metapb.Account {
	a := logEvidence(g.host.cfg.Node, g.cfg.Replica, index, term)
	a.LastIndex = last
	return a
}

// reportDivergence halts this replica and notifies its node.
func (g *Group) reportDivergence(knows, lacks *metapb.Account) {
	c := &metapb.Contest{RangeId: uint64(g.cfg.Range), Knows: knows, Lacks: lacks}
	g.halt("check for divergence", fmt.Errorf("%w: %s", errDiverged, DescribeDivergence(c)))
	g.host.cfg.OnDivergence(c)
}

// HaltDiverged halts this replica because another replica has detected that the range diverged.
func (g *Group) HaltDiverged(c *metapb.Contest) {
	g.halt("receive divergence report", fmt.Errorf("%w: %s", errDiverged, DescribeDivergence(c)))
}

// DescribeDivergence explains the evidence of a divergence for administrators.
func DescribeDivergence(c *metapb.Contest) string {
	knows, lacks := c.GetKnows(), c.GetLacks()
	has := fmt.Sprintf("has an entry of term %d at that index", lacks.GetTerm())
	if lacks.GetTerm() == 0 {
		has = fmt.Sprintf("has only %d entries", lacks.GetLastIndex())
	}
	entry := fmt.Sprintf("entry %d", knows.GetIndex())
	if knows.GetTerm() != 0 {
		entry += fmt.Sprintf(" of term %d", knows.GetTerm())
	}
	return fmt.Sprintf("the replica on n%d knows that %s is committed, but the replica on n%d, which was elected later, %s: a disk was rolled back", knows.GetNodeId(), entry, lacks.GetNodeId(), has)
}

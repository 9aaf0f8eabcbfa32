package ranges

import (
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges/descriptor"
)

// A leader sends a range report (metapb.RangeFact) to the placement driver when its leadership
// begins, when the descriptor changes and when a learner catches up. Maintenance also sends one, at
// most once a second, in these cases:
//
//   - The size changed by more than 5%, or by any amount if the range has become idle.
//   - The load changed by more than 25% or dropped to zero (load.go).
//   - The range has shrunk at all in a full prefix, which may then accept writes again.
//   - The reason why a hot range is not split changed.
//   - A removed keyspace became reclaimable, or was recreated (keyspace_reclaim.go).
//
// The first report of a new leader has no load, so the driver keeps the value from the previous
// leader. The next report, a second or two later, has the load and is sent even if the load is
// zero.
//
// The first report also lists no replica as silent, because a leader is ready once a majority has
// responded, and the others have had no time to. A replica that has not responded a second later is
// reported as silent, and changes are reported for the next maxSilentChecks maintenance steps.
//
// A halted replica, and its recovery, are reported at any time (Table.OnHalted). So is a voter
// that is far behind, and its progress (Table.OnProgress).

const (
	// A size change is reported if it exceeds both 1/reportSizeStep of the size and reportSizeFloor
	// bytes.
	reportSizeStep  = 20
	reportSizeFloor = 64 << 10
	// peerGracePeriod is how long replicas have to respond to a new leader.
	peerGracePeriod = time.Second
	// maxSilentChecks is how many maintenance steps recheck unresponsive replicas. The limit keeps
	// a range with a replica on a dead node from needing periodic work indefinitely.
	maxSilentChecks = 10
)

// peerStatus is the leader's view of the other replicas, as lists of replica IDs.
type peerStatus struct {
	caughtUp []uint64             // learners that have caught up with the log
	silent   []uint64             // replicas that do not respond
	halted   []uint64             // unresponsive replicas that are known to have halted
	behind   []*metapb.ReplicaLag // voters that are far behind
}

// sameLiveness reports whether n and o list the same silent and halted replicas.
func (n *peerStatus) sameLiveness(o *peerStatus) bool {
	return slices.Equal(n.silent, o.silent) && slices.Equal(n.halted, o.halted)
}

// newReport builds a range report.
func (r *Replica) newReport(s *state, peers *peerStatus, reclaimable bool) *metapb.RangeFact {
	w := r.load.current.Load()
	load := w.load()
	return &metapb.RangeFact{
		Descriptor_:         s.reportedDescriptor(),
		LeaderNode:          uint64(r.table.cfg.Node),
		Term:                uint64(s.lead.term),
		Stats:               s.reportedStats(),
		CaughtUp:            peers.caughtUp,
		Silent:              peers.silent,
		Halted:              peers.halted,
		Behind:              peers.behind,
		ReadsPerSecond:      load.reads,
		WritesPerSecond:     load.writes,
		CpuMicrosPerSecond:  uint64(load.cpu),
		WriteBytesPerSecond: uint64(load.writeBytes),
		ReadBytesPerSecond:  uint64(load.readBytes),
		HotBecause:          w.reason(),
		Reclaimable:         reclaimable,
	}
}

// reportedStats returns the statistics for reports, with an estimated key count limited to the
// possible values.
func (s *state) reportedStats() *metapb.RangeStats {
	stats := s.data.Stats
	stats.Keys = max(0, min(stats.Keys, stats.Versions-stats.Tombstones))
	return stats.Proto()
}

// peerStatus returns the current status of the other replicas.
func (r *Replica) peerStatus() *peerStatus {
	peers := &peerStatus{}
	s := r.state.Load()
	for _, p := range r.group().Progress() {
		if p.Replica == r.self {
			continue
		}
		if p.Learner && p.State == multiraft.Replicating && p.Match+maxLag >= s.applied {
			peers.caughtUp = append(peers.caughtUp, uint64(p.Replica))
		}
		if p.Behind > 0 {
			peers.behind = append(peers.behind,
				&metapb.ReplicaLag{ReplicaId: uint64(p.Replica), Bytes: p.Behind})
		}
		if p.Halted {
			peers.halted = append(peers.halted, uint64(p.Replica))
		}
		if !p.RecentActive && (p.Halted || !r.maint.young(r.table.cfg.Physical.Monotonic())) {
			peers.silent = append(peers.silent, uint64(p.Replica))
		}
	}
	return peers
}

// OnProgress implements multiraft.Config.OnProgress.
func (t *Table) OnProgress(id ids.RangeID) {
	if r := t.loaded(id); r != nil {
		r.sendReport()
	}
}

// reportSilence sends a report if the set of unresponsive replicas has changed since the last
// report.
func (r *Replica) reportSilence() {
	u := &r.maint
	if u.silentChecks == 0 {
		return
	}
	if u.young(r.table.cfg.Physical.Monotonic()) {
		r.revisit()
		return
	}
	u.silentChecks--
	peers := r.peerStatus()
	if !peers.sameLiveness(r.load.reported.Load().peers()) {
		r.sendReport()
	}
	if len(peers.silent) == 0 {
		u.silentChecks = 0
	}
	if u.silentChecks > 0 {
		r.revisit()
	}
}

// sendReport sends the range's current state to the placement driver. It must run on the Raft
// worker.
func (r *Replica) sendReport() {
	s := r.state.Load()
	if !s.leads() {
		return
	}
	peers := r.peerStatus()
	if len(peers.silent) > 0 && !peers.sameLiveness(r.load.reported.Load().peers()) {
		r.maint.silentChecks = maxSilentChecks
		r.revisit()
	}
	// Load the sample before building the report. A concurrent update then counts as a change, even
	// if the report already includes it.
	w, reclaimable := r.load.current.Load(), r.reclaimable(s, r.removedAt(s))
	r.load.reported.Store(&lastReport{
		term: s.lead.term, generation: s.reportedDescriptor().GetGeneration(), stats: s.data.Stats,
		status: peers, load: w.load(), measured: w.measured(), reason: w.reason(),
		reclaimable: reclaimable,
	})
	r.table.cfg.OnReport(r.newReport(s, peers, reclaimable))
}

// reportIsStale reports whether the state has changed enough to need a new report.
func (r *Replica) reportIsStale(s *state) bool {
	f := r.load.reported.Load()
	if f == nil || f.term != s.lead.term || f.generation != s.reportedDescriptor().GetGeneration() {
		return true
	}
	// Deletions hardly change the size, but the driver must see that live data has become history.
	moved := max(distance(f.size(), s.size()), distance(f.stats.LiveBytes, s.data.Stats.LiveBytes))
	return moved > reportSizeFloor && moved*reportSizeStep > f.size() ||
		s.size() < f.size() && r.inFullPrefix(s)
}

// reportedExactly reports whether the last report had the current statistics.
func (r *Replica) reportedExactly(s *state) bool {
	f := r.load.reported.Load()
	return f != nil && f.stats == s.data.Stats
}

// Reports returns a report for every range that this node leads, ordered by range ID. It is safe
// for concurrent use.
func (t *Table) Reports() []*metapb.RangeFact {
	var reports []*metapb.RangeFact
	for _, r := range t.all() {
		s := r.state.Load()
		if !s.leads() {
			continue
		}
		peers, reclaimable := &peerStatus{}, false
		if f := r.load.reported.Load(); f != nil && f.term == s.lead.term {
			peers, reclaimable = f.status, f.reclaimable
		}
		reports = append(reports, r.newReport(s, peers, reclaimable))
	}
	return reports
}

// Applied returns the applied indexes of the local replicas of some ranges. It is safe for
// concurrent use, and does not wait for the Raft workers.
func (t *Table) Applied(rangeIDs []uint64) *adminpb.AppliedReply {
	t.keepFollowersFresh(catchUpLast)
	reply := &adminpb.AppliedReply{
		Indexes: make([]uint64, len(rangeIDs)), Leads: make([]bool, len(rangeIDs)),
	}
	for i, id := range rangeIDs {
		if r, e := t.peekID(ids.RangeID(id)); e != nil {
			h := e.Mark.Header()
			reply.Indexes[i], reply.Leads[i] = uint64(h.Index), h.Leader == t.cfg.Node
		} else if r != nil {
			if s := r.state.Load(); !s.lead.halted && !s.destroyed {
				reply.Indexes[i], reply.Leads[i] = uint64(s.applied), s.leads()
			}
		}
	}
	return reply
}

// Describe reports the status of the local replica of range id. done is called once, on any
// goroutine, with false if there is no such replica.
func (t *Table) Describe(
	id ids.RangeID, done func(*adminpb.ReplicaInfo, *adminpb.RangeInfo, bool),
) {
	t.keepFollowersFresh(catchUpLast)
	r, e := t.peekID(id)
	if e != nil {
		t.describeDormant(e, done)
		return
	}
	if r == nil {
		done(nil, nil, false)
		return
	}
	task := func() { r.describe(r.group().Status(), done) }
	if err := r.enqueue(multiraft.TaskFunc(task), 0); err != nil {
		s := r.state.Load()
		r.describe(multiraft.Status{
			Term: s.lead.term, Leader: s.lead.leader, IsLeader: s.lead.isLeader, Applied: s.applied,
		}, func(ri *adminpb.ReplicaInfo, info *adminpb.RangeInfo, ok bool) {
			ri.Error = err.Error()
			done(ri, info, ok)
		})
	}
}

func (r *Replica) describe(
	status multiraft.Status, done func(*adminpb.ReplicaInfo, *adminpb.RangeInfo, bool),
) {
	s := r.state.Load()
	info := &adminpb.ReplicaInfo{
		NodeId:      uint64(r.table.cfg.Node),
		ReplicaId:   uint64(r.self),
		Role:        "uninitialised",
		RaftState:   "follower",
		Term:        uint64(status.Term),
		Commit:      uint64(status.Commit),
		Applied:     uint64(status.Applied),
		FirstIndex:  uint64(status.FirstIndex),
		LastIndex:   uint64(status.LastIndex),
		LogBytes:    status.LogBytes,
		Fingerprint: s.data.Fingerprint,
	}
	switch {
	case status.Halted:
		info.RaftState = "halted"
		info.Error = "this replica has halted; see the node's log"
	case status.IsLeader:
		info.RaftState = "leader"
	case status.Leader == 0:
		info.RaftState = "no leader known"
	}
	if s.initialized() {
		info.Role = roleName(descriptor.Replica(s.desc, r.self).GetRole())
	}
	// Do not report the transfer target as the leader: if the target has died, recovery would
	// assume that the range has a leader and skip it forever.
	var leader ids.NodeID
	if s.lead.leader != 0 {
		leader = s.leaderNode()
	}
	load := r.load.current.Load().load()
	done(info, &adminpb.RangeInfo{
		Descriptor_:        s.desc,
		LeaderNode:         uint64(leader),
		Term:               uint64(s.lead.term),
		Stats:              s.reportedStats(),
		CpuMicrosPerSecond: uint64(load.cpu),
		WritesPerSecond:    load.writes,
		ReadsPerSecond:     load.reads,
	}, true)
}

func roleName(role metapb.ReplicaRole) string {
	switch role {
	case roleVoter:
		return "voter"
	case roleLearner:
		return "learner"
	case roleIncoming:
		return "voter-incoming"
	case roleDemoting:
		return "voter-demoting"
	}
	return "voter-outgoing"
}

// peers returns the reported peer status, which is empty for a nil receiver.
func (t *lastReport) peers() *peerStatus {
	if t == nil {
		return &peerStatus{}
	}
	return t.status
}

// sameCaughtUp reports whether the last report listed the same caught-up learners.
func (r *Replica) sameCaughtUp(caughtUp []uint64) bool {
	f := r.load.reported.Load()
	return f != nil && slices.Equal(f.status.caughtUp, caughtUp)
}

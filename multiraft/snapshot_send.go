package multiraft

import (
	"fmt"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"slices"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/internal/fullness"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/invariant"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// sending is an outgoing snapshot. The log above its index is retained until the transfer ends, so
// that the receiver can catch up from there.
type sending struct {
	to    uint64
	index ids.Index
}

// snapshotMetadata gives Raft the applied index without reading any data. The data is pinned, at
// that index or a later one, when the MsgSnap appears in a Ready.
func (g *Group) snapshotMetadata() (*raftpb.Snapshot, error) {
	if g.applied == 0 {
		return nil, raft.ErrSnapshotTemporarilyUnavailable
	}
	return &raftpb.Snapshot{Metadata: &raftpb.SnapshotMetadata{
		Index:     new(uint64(g.applied)),
		Term:      new(g.appliedTerm),
		ConfState: g.conf,
	}}, nil
}

// sendSnapshot pins the state for a MsgSnap and passes it to the transport. If that is not possible
// now, it reports a failure to Raft, which retries after the follower's next heartbeat response.
func (g *Group) sendSnapshot(m *raftpb.Message) {
	to := m.GetTo()
	if p := g.peer(ids.ReplicaID(to)); p != nil && p.node != 0 {
		if g.probeInsteadOfSnapshot(p, m.GetTerm()) {
			g.rn.ReportSnapshot(to, raft.SnapshotFailure)
			return
		}
		// The follower may have acknowledged an earlier snapshot since Raft asked for this one.
		p.needsSnapshot = p.match < m.GetSnapshot().GetMetadata().GetIndex()
	}
	if err := g.startSnapshot(m); err != nil {
		g.worker.metrics.snapshotsRefused.Add(1)
		g.host.cfg.Logger.Debug("snapshot not sent", "range", g.cfg.Range,
			"replica", to, "error", err)
		g.rn.ReportSnapshot(to, raft.SnapshotFailure)
	}
}

func (g *Group) startSnapshot(m *raftpb.Message) error {
	h, to := g.host, m.GetTo()
	p := g.peer(ids.ReplicaID(to))
	if p == nil || p.node == 0 {
		return fmt.Errorf("no known node for replica %d", to)
	}
	node := p.node
	if !h.snapshots.acquire(g.cfg.Range, to, node, &h.cfg, h.cfg.Support.Now()) {
		// stay awake to retry after each heartbeat, or the group loses its place in the queue
		g.keepAwake()
		return fmt.Errorf("send snapshot: %w", ErrOverloaded)
	}
	data, err := h.cfg.Store.NewSnapshot(g.cfg.Range)
	if err != nil {
		h.snapshots.release(node)
		return fmt.Errorf("pin snapshot: %w", err)
	}
	state := data.State()
	stats := state.Applied.GetStats()
	bytes := stats.GetKeyBytes() + stats.GetValueBytes()
	if bytes > fullSnapshotBytes && h.Fullness(p.node) == fullness.Full {
		h.snapshots.release(node)
		data.Close()
		return errFull
	}
	index := ids.Index(state.Applied.GetIndex())
	terms, err := g.log.TermStarts(index)
	if err != nil {
		data.Close()
		h.snapshots.release(node)
		return fmt.Errorf("read term history: %w", err)
	}
	if promised := m.GetSnapshot().GetMetadata().GetIndex(); uint64(index) < promised {
		invariant.Failf("range %d: snapshot is pinned at index %d, below the requested index %d",
			g.cfg.Range, index, promised)
	}
	header := &metapb.SnapshotHeader{
		RangeId:     uint64(g.cfg.Range),
		FromNode:    uint64(h.cfg.Node),
		FromReplica: uint64(g.cfg.Replica),
		ToReplica:   to,
		Descriptor_: state.Descriptor,
		Applied:     state.Applied,
		RaftTerm:    m.GetTerm(),
		Terms:       terms.Proto(),

		ApproximateBytes: bytes,
	}
	if first, _ := g.log.FirstIndex(); p.match+1 < first { // otherwise an entry is unreadable
		header.LogBase = first - 1
	}
	if h.cfg.Clock != nil {
		header.Stamp = uint64(h.cfg.Clock.Peek())
	}
	g.sending = append(g.sending, sending{to: to, index: index})
	// the snapshot implies that this index is committed
	p.commitSent = max(p.commitSent, uint64(index))
	g.worker.metrics.snapshotsSent.Add(1)
	h.cfg.Transport.SendSnapshot(p.node, header, data, func(err error) {
		h.snapshots.release(node)
		if err == nil { // refusals must not follow each other without a pause
			h.wakeSnapshotWaiter()
		}
		g.worker.inbox.push(item{kind: itemControl, control: func(s *worker) {
			g.snapshotDone(to, index, err)
		}})
	})
	return nil
}

// wakeSnapshotWaiter sends the next waiter's heartbeat early, so that a free slot does not idle.
func (h *Host) wakeSnapshotWaiter() {
	w, ok := h.snapshots.lastAdmissible(&h.cfg)
	if !ok {
		return
	}
	h.workerFor(w.group).inbox.push(item{kind: itemControl, control: func(s *worker) {
		if g := s.groups[w.group]; g != nil && g.live() && g.status.IsLeader {
			if p := g.peer(ids.ReplicaID(w.to)); p != nil {
				g.requestAck(p)
			}
		}
	}})
}

// snapshotDone reports the result of a transfer to Raft.
func (g *Group) snapshotDone(to uint64, index ids.Index, err error) {
	for i, sn := range g.sending {
		if sn.to == to && sn.index == index {
			g.sending = append(g.sending[:i], g.sending[i+1:]...)
			break
		}
	}
	if !g.live() {
		return
	}
	status := raft.SnapshotFinish
	if err != nil {
		status = raft.SnapshotFailure
		g.worker.metrics.snapshotsFailed.Add(1)
		g.host.cfg.Logger.Warn("snapshot failed; raft will retry",
			"range", g.cfg.Range, "replica", to, "index", index, "error", err)
	} else if p := g.peer(ids.ReplicaID(to)); p != nil {
		p.seen = g.worker.now // retains the log until its acknowledgement arrives
	}
	g.rn.ReportSnapshot(to, status)
	g.wake()
	g.worker.queue(g)
}

// snapshotQueue shares a node's outgoing snapshot slots among its groups in FIFO order. Without it,
// failing snapshots could starve all others. For example, a receiver whose replica predates a split
// rejects snapshots of the right-hand ranges until it has the left one. If each rejection passed
// the slot to another right-hand range, the left one would never be sent.
//
// A group without a slot retries after the follower's next heartbeat response. If it does not retry
// within snapshotWaitHeartbeats, it is dropped from the queue. Waiters for a node that has no slot
// go first, so that one slow receiver does not hold up the others.
type snapshotQueue struct {
	mu  sync.Mutex
	out []ids.NodeID // the receiver of each slot in use
	// oldest first; at most maxSnapshotWaiters
	waiting []snapshotWaiter
}

type snapshotWaiter struct {
	group ids.RangeID
	to    uint64 // replica ID
	node  ids.NodeID
	asked time.Duration
}

// acquire reports whether a group may send a snapshot to a replica now. If so, the caller must call
// release. It is safe for concurrent use.
func (t *snapshotQueue) acquire(
	group ids.RangeID, to uint64, node ids.NodeID, c *Config, now leaseTime,
) bool {
	timeout := snapshotWaitHeartbeats * heartbeatTicks * c.TickInterval
	t.mu.Lock()
	defer t.mu.Unlock()
	t.waiting = slices.DeleteFunc(t.waiting, func(w snapshotWaiter) bool {
		return now-w.asked > timeout
	})
	place := slices.IndexFunc(t.waiting, func(w snapshotWaiter) bool {
		return w.group == group && w.to == to
	})
	if place < 0 {
		place, t.waiting = len(t.waiting), append(t.waiting, snapshotWaiter{group, to, node, now})
	}
	t.waiting[place].asked = now
	admitted := slices.Contains(t.admissible(c), t.waiting[place])
	if admitted {
		t.out = append(t.out, node)
	}
	if admitted || place >= maxSnapshotWaiters {
		t.waiting = slices.Delete(t.waiting, place, place+1)
	}
	return admitted
}

// admissible returns the waiters to which the free slots belong. The caller holds mu.
func (t *snapshotQueue) admissible(c *Config) (first []snapshotWaiter) {
	for _, served := range [...]bool{false, true} {
		for _, w := range t.waiting {
			if len(t.out)+len(first) >= c.SnapshotsOut {
				return first
			} else if slices.Contains(t.out, w.node) == served {
				first = append(first, w)
			}
		}
	}
	return first
}

// lastAdmissible returns the waiter for which the latest release has freed a slot. It is safe for
// concurrent use.
func (t *snapshotQueue) lastAdmissible(c *Config) (w snapshotWaiter, ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if first := t.admissible(c); len(first) > 0 {
		return first[len(first)-1], true
	}
	return w, false
}

// release frees a slot. It is safe for concurrent use.
func (t *snapshotQueue) release(node ids.NodeID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	i := slices.Index(t.out, node)
	t.out = slices.Delete(t.out, i, i+1)
}

// sending returns how many snapshots are being sent. It is safe for concurrent use.
func (t *snapshotQueue) sending() int64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return int64(len(t.out))
}

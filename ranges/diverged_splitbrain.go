package ranges

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges/descriptor"
	"github.com/flotilla-kv/flotilla/ranges/logentry"
)

// Split-brain detection. After a disk rollback, two sets of replicas may split or merge the same
// range differently. The same keys then have two histories, each with its own ranges. Comparing
// logs cannot reveal this, because the ranges are different Raft groups. A split brain is detected
// when up-to-date replicas of two different ranges contain the same key.
//
// Within one history, the generation of a key's range increases with every change and identifies
// that range. Two ranges that contain a key at the same generation therefore belong to different
// histories. At different generations, the older range may simply not have learned of its split or
// merge yet, so it must first be shown to be up to date. Once a majority has confirmed its leader
// after that leader learned of the newer range, the leader has everything that its group committed
// before the newer range existed. If the older range still contains the key and has no unapplied
// split or merge, the newer range comes from another history.
//
// A node learns of other ranges when it refuses their snapshots for overlapping its replicas, and
// it replies with its own descriptors. When a split brain is detected, both ranges are marked as
// diverged. An administrator then chooses one history for all of their keys.

const (
	// splitBrainTimeout is how long a replica must remain leader before its overlap with a
	// newer-generation range counts as a split brain. It is several times as long as a leader
	// without a quorum takes to step down.
	splitBrainTimeout = 5 * time.Second
	// claimTTL is how long a claim (another node's report of an overlapping range) is kept unless
	// it is resent.
	claimTTL = 30 * time.Second
	// maxClaims limits the number of stored claims. Dropping one is safe because its sender will
	// resend it.
	maxClaims = 1024
)

// errSplitBrain halts a replica that receives an entry or snapshot from another history.
var errSplitBrain = errors.New("split brain: the range has a different history on another node")

// claims tracks ranges on other nodes that overlap local replicas.
type claims struct {
	mu      sync.Mutex
	byRange map[ids.RangeID]*claim
	// late holds the late notices to send to replicas that missed a recovery.
	late map[ids.RangeID]*metapb.Contest
}

type claim struct {
	desc     *metapb.RangeDescriptor
	from     ids.NodeID // a node with a replica of the range
	received time.Duration
	// leads records the start time and term of each overlapping local replica's leadership. It is
	// owned by DetectSplitBrain.
	leads map[ids.RangeID]leaderSince
}

type leaderSince struct {
	term       ids.Term
	generation uint64
	since      time.Duration
}

// HandleClaim records that another node has a replica of range d, so that DetectSplitBrain can
// compare it with overlapping local replicas. It is safe for concurrent use.
func (t *Table) HandleClaim(d *metapb.RangeDescriptor, from ids.NodeID) {
	c, id, now := &t.claims, ids.RangeID(d.GetRangeId()), t.cfg.Physical.Monotonic()
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.byRange == nil {
		c.byRange = make(map[ids.RangeID]*claim)
	}
	x := c.byRange[id]
	switch {
	case x == nil && len(c.byRange) >= maxClaims:
		return
	case x == nil || x.desc.GetGeneration() != d.GetGeneration():
		x = &claim{leads: make(map[ids.RangeID]leaderSince)}
		c.byRange[id] = x
	}
	x.desc, x.from, x.received = d, from, now
}

// SplitBrainNotice is a message to another node about one of its ranges.
type SplitBrainNotice struct {
	Node ids.NodeID
	// Divergence reports that the recipient's range has a different history here. If it is nil, the
	// recipient must check its own replica against Claim, a range on this node.
	Divergence *metapb.Contest
	Claim      *metapb.RangeDescriptor
}

// recent returns the unexpired claims, ordered by range ID.
func (c *claims) recent(now time.Duration) (list []claim) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for id, x := range c.byRange {
		if now-x.received > claimTTL {
			delete(c.byRange, id)
			continue
		}
		list = append(list, *x)
	}
	slices.SortFunc(list, func(a, b claim) int {
		return cmp.Compare(a.desc.GetRangeId(), b.desc.GetRangeId())
	})
	return list
}

// DetectSplitBrain compares other nodes' claims with the local replicas, halts those with a
// different history, and returns the notices to send. It is called about once a second, from one
// goroutine at a time.
func (t *Table) DetectSplitBrain() (notify []SplitBrainNotice) {
	now := t.cfg.Physical.Monotonic()
	for _, m := range t.claims.takeLateNotices() {
		notify = append(notify,
			SplitBrainNotice{Node: ids.NodeID(m.GetKnows().GetNodeId()), Divergence: m})
	}
	for _, x := range t.claims.recent(now) {
		id := ids.RangeID(x.desc.GetRangeId())
		notify = append(notify, t.compareClaimWithMarks(&x)...)
		for _, r := range t.replicasWithin(id, x.desc.GetStart(), x.desc.GetEnd()) {
			if d := t.compareClaim(r, &x, now); d != nil {
				notify = append(notify, *d)
			}
		}
	}
	return notify
}

// compareClaimWithMarks checks the dormant replicas against a claim, and returns the notices to
// send. A claim outlives the overlap that caused it, so it loads only those that may be rivals.
func (t *Table) compareClaimWithMarks(x *claim) (notify []SplitBrainNotice) {
	for _, e := range t.dormancy.marks.Within(x.desc.GetStart(), x.desc.GetEnd(), -1) {
		switch h := e.Mark.Header(); {
		case uint64(h.Range) == x.desc.GetRangeId():
		case uint64(h.Generation) > x.desc.GetGeneration():
			newer := e.Mark.Decode().Descriptor
			notify = append(notify, SplitBrainNotice{Node: x.from, Claim: newer})
		default:
			t.replica(h.Range)
		}
	}
	return notify
}

// compareClaim checks a local replica against a claim and returns the notice to send, if any.
func (t *Table) compareClaim(r *Replica, x *claim, now time.Duration) *SplitBrainNotice {
	s, m := r.state.Load(), t.diverged.get(r.id)
	mine, theirs := s.desc, x.desc
	switch {
	case mine.GetGeneration() > theirs.GetGeneration():
		return &SplitBrainNotice{Node: x.from, Claim: mine}
	case m != nil && !t.ledUntilDiverged(m, mine):
		// inconclusive: the local replica may have halted before learning of the newer range
		return nil
	case m != nil:
	case mine.GetGeneration() == theirs.GetGeneration():
		t.haltSplitBrain(r, x)
	case !s.lead.isLeader || mine.GetMerge() != nil:
		delete(x.leads, r.id)
		return nil
	default:
		r.touch() // a leader that sleeps would have to begin again
		was := x.leads[r.id]
		if was.term != s.lead.term || was.generation != mine.GetGeneration() {
			x.leads[r.id] = leaderSince{s.lead.term, mine.GetGeneration(), now}
			return nil
		}
		if now-was.since < splitBrainTimeout {
			return nil
		}
		r.onWorker(func() {
			if last := r.state.Load(); last.lead.term == s.lead.term && last.lead.isLeader &&
				last.desc.GetGeneration() == mine.GetGeneration() && !t.boundsMayChange(r) {
				t.haltSplitBrain(r, x)
			}
		})
		return nil // the other node is notified once this replica has halted
	}
	if theirs.GetSettled() > mine.GetSettled() {
		// an administrator has already recovered the other node's range, so it must not be halted
		return nil
	}
	c := t.newSplitBrain(r, theirs, x.from)
	c.RangeId, c.Rival, c.Settled = theirs.GetRangeId(), mine, theirs.GetSettled()
	c.Knows, c.Lacks = c.GetLacks(), &metapb.Account{NodeId: uint64(t.cfg.Node)}
	return &SplitBrainNotice{Node: x.from, Divergence: c}
}

// ledUntilDiverged reports whether a local replica was the leader until it diverged, or had the
// same generation as the conflicting range. A replica that halted only because another node
// notified it is no evidence of a split brain: it may have missed a split, so its stale bounds may
// overlap a right half that has not diverged.
func (t *Table) ledUntilDiverged(m *metapb.Contest, mine *metapb.RangeDescriptor) bool {
	return m.GetRival() != nil && m.GetKnows().GetNodeId() == uint64(t.cfg.Node) &&
		mine.GetGeneration() <= m.GetRival().GetGeneration()
}

// haltSplitBrain halts a local replica whose keys have another history.
func (t *Table) haltSplitBrain(r *Replica, x *claim) {
	m := t.newSplitBrain(r, x.desc, x.from)
	t.HandleDivergence(m)
	t.cfg.OnDivergence(m)
}

// newSplitBrain describes the divergence between a local replica and a range on another node.
func (t *Table) newSplitBrain(
	r *Replica, rival *metapb.RangeDescriptor, at ids.NodeID,
) *metapb.Contest {
	s := r.state.Load()
	return &metapb.Contest{
		RangeId: uint64(r.id), Settled: s.desc.GetSettled(), Rival: rival,
		FoundMillis: t.cfg.Physical.Wall(),
		Knows: &metapb.Account{
			NodeId: uint64(t.cfg.Node), ReplicaId: uint64(r.self),
			Index: uint64(s.applied), Term: uint64(s.term),
		},
		Lacks: &metapb.Account{NodeId: uint64(at)},
	}
}

// boundsMayChange reports whether a leader's log has unapplied entries that may change its bounds,
// or cannot be read. It must run on the range's Raft worker.
func (t *Table) boundsMayChange(r *Replica) bool {
	entries, err := t.unappliedEntries(r.id, r.state.Load())
	for _, e := range entries {
		if e.GetType() != raftpb.EntryNormal || len(e.GetData()) == 0 {
			continue
		}
		h, _, err := logentry.Decode(e.GetData())
		if err != nil {
			return true
		}
		switch h.Kind {
		case logentry.Split, logentry.MergeMark, logentry.Absorb:
			return true
		}
	}
	return err != nil
}

// reportSplitBrain marks the range as diverged because an entry or snapshot cannot belong to this
// replica's history: it has the replica's generation but different bounds or state. rival describes
// the other range, if known.
func (r *Replica) reportSplitBrain(rival *metapb.RangeDescriptor, from ids.NodeID) error {
	if rival == nil {
		rival = &metapb.RangeDescriptor{RangeId: uint64(r.id)}
	}
	m := r.table.newSplitBrain(r, rival, from)
	r.table.OnDivergence(m)
	return fmt.Errorf("%w: %s", errSplitBrain, DescribeDivergence(m))
}

// snapshotDiverges reports whether a snapshot belongs to a different history than its target
// replica, and if so marks the range as diverged.
func (t *Table) snapshotDiverges(r *Replica, h *metapb.SnapshotHeader) bool {
	mine, theirs := r.descriptor(), h.GetDescriptor_()
	if mine == nil || mine.GetGeneration() != theirs.GetGeneration() ||
		descriptor.BoundsHash(mine) == descriptor.BoundsHash(theirs) {
		return false
	}
	t.haltSplitBrain(r, &claim{desc: theirs, from: ids.NodeID(h.GetFromNode())})
	return true
}

// DescribeDivergence explains a divergence for logs and error messages.
func DescribeDivergence(m *metapb.Contest) string {
	rival, here, there := m.GetRival(), m.GetKnows().GetNodeId(), m.GetLacks().GetNodeId()
	switch {
	case rival == nil && m.GetKnows().GetIndex() == 0:
		return fmt.Sprintf("an administrator has chosen the replica on n%d", there)
	case rival == nil:
		return multiraft.DescribeDivergence(m)
	case rival.GetRangeId() == m.GetRangeId():
		return fmt.Sprintf("it was split or merged differently on n%d and on n%d: a disk was rolled back, causing a split brain", here, there)
	}
	return fmt.Sprintf("r%d on n%d also holds some of its keys: a disk was rolled back, causing a split brain", rival.GetRangeId(), there)
}

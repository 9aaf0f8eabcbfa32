package recovery

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// ErrChanging is returned for a survey that shows replicas in motion. A later one may succeed.
var ErrChanging = errors.New("the cluster is still changing")

// ErrNoSystemRange is returned if no replica of range 1 survives. The list of members and the ID
// counters are lost with it, and no backup has them.
var ErrNoSystemRange = errors.New(`no surviving node has a replica of the system range r1, so this cluster cannot be recovered: start a new cluster and run "flotilla restore"; without a backup, save the surviving nodes' data with "flotilla-node debug export"`)

// idBytes is the length of a plan's ID. The ID guards against mistakes, not against attacks.
const idBytes = 4

// Survey describes the nodes that are not gone.
type Survey struct {
	Gone []uint64
	// Nodes has one reply for each node, with the replicas from all its pages, ordered by node ID.
	Nodes []*adminpb.SurveyReply
	// Marked is the unfinished plan that range 1 names. It is set only if no node has a plan,
	// because all nodes that stored it have been replaced.
	Marked *adminpb.RecoveryPlan
}

// Recorded returns the latest plan that was started in the cluster, or nil.
func (s *Survey) Recorded() (latest *adminpb.RecoveryPlan) {
	for _, n := range s.Nodes {
		p := n.GetPlan()
		if p.GetStarted() > latest.GetStarted() ||
			p.GetStarted() == latest.GetStarted() && p.GetFinished() {
			latest = p
		}
	}
	return cmp.Or(latest, s.Marked)
}

// Unfinished returns the plan of an interrupted recovery that can be continued, or nil.
func (s *Survey) Unfinished() *adminpb.RecoveryPlan {
	if p := s.Recorded(); !p.GetFinished() && s.Abandoned() == "" {
		return p
	}
	return nil
}

// Abandoned returns why an interrupted recovery cannot be continued, or "". Other gone nodes mean
// another failure. A plan normally continues even then, because backups have waited for it, so its
// checkpoint is still the latest.
func (s *Survey) Abandoned() string {
	p := s.Recorded()
	if p != nil && !p.GetFinished() && Unguarded(p) &&
		!slices.Equal(p.GetGoneNodes(), slices.Sorted(slices.Values(s.Gone))) {
		return "it was for --gone " + humanize.Nodes(p.GetGoneNodes(), ",")
	}
	return ""
}

// Unguarded reports whether a stored plan is from release 0.3.0, in which neither backups nor
// garbage collection wait for a recovery.
func Unguarded(p *adminpb.RecoveryPlan) bool { return p.GetCommand() == "" }

// Unfinished begins a node's problem, which ends with a command.
const Unfinished = "has an unfinished recovery, so data may be missing: unless it is still running, run: "

// FinishCommand returns the command that finishes a plan or, if that is unknown, reviews it.
func FinishCommand(p *adminpb.RecoveryPlan) string {
	return cmp.Or(p.GetCommand(), "flotilla recover --gone "+humanize.Nodes(p.GetGoneNodes(), ","))
}

// IDs returns the IDs of the surveyed nodes.
func (s *Survey) IDs() (all []uint64) {
	for _, n := range s.Nodes {
		all = append(all, n.GetNodeId())
	}
	return all
}

// Now returns the start time for a new plan: no step can be earlier, and it follows earlier plans.
func (s *Survey) Now() uint64 {
	slowest := slices.MinFunc(s.Nodes, func(a, b *adminpb.SurveyReply) int {
		return cmp.Compare(a.GetWallMillis(), b.GetWallMillis())
	})
	return max(uint64(hlc.New(slowest.GetWallMillis(), 0)), s.Recorded().GetStarted()+1)
}

// Check returns an error unless every node that is known in any way either responds or is declared
// gone, but not both. A node that is merely unreachable may have the best replica, or may form a
// quorum with others. The member lists are not enough, because all of them may be stale.
func (s *Survey) Check() error {
	for _, n := range s.Nodes {
		if err := s.checkReply(n); err != nil {
			return err
		}
	}
	accounted, known := slices.Concat(s.IDs(), s.Gone), slices.Clone(s.Recorded().GetGoneNodes())
	for _, n := range s.Nodes {
		for _, id := range n.GetMembers() {
			if !slices.Contains(accounted, id) {
				return fmt.Errorf("%w: n%d is a member, but was not surveyed", ErrChanging, id)
			}
			known = append(known, id)
		}
	}
	for _, n := range s.Nodes {
		for _, id := range namedBy(n) {
			if !slices.Contains(accounted, id) {
				return fmt.Errorf("n%d knows of n%d, which was not surveyed and may have newer data: start n%[2]d and add its address to --endpoints or, if it is decommissioned or its data is permanently lost, add it to --gone", n.GetNodeId(), id)
			}
			known = append(known, id)
		}
	}
	for _, id := range s.Gone {
		if !slices.Contains(known, id) {
			return fmt.Errorf("n%d is listed in --gone, but it is not a member of this cluster, whose members are %s", id, humanize.Nodes(s.Nodes[0].GetMembers(), ","))
		}
	}
	return nil
}

func (s *Survey) checkReply(n *adminpb.SurveyReply) error {
	switch id := n.GetNodeId(); {
	case n.GetError() != "" && n.GetRunning():
		return fmt.Errorf("%w: n%d is running, but cannot be surveyed yet (%s): try again and, if this persists, check its log and its clock", ErrChanging, id, n.GetError())
	case n.GetError() != "":
		return fmt.Errorf("n%d is not responding (%s): start it or, if its data is permanently lost, add it to --gone", id, n.GetError())
	case slices.Contains(s.Gone, id):
		return fmt.Errorf("n%d is listed in --gone, but it is still responding", id)
	case len(n.GetResponding()) > 0:
		return fmt.Errorf("n%d is listed in --gone, but it is still responding to n%d", n.GetResponding()[0], id)
	}
	return nil
}

// namedBy returns the nodes that a node has heard of, or that are in its range descriptors.
func namedBy(n *adminpb.SurveyReply) (all []uint64) {
	for _, d := range n.GetKnown() {
		all = append(all, d.GetNodeId())
	}
	for _, r := range n.GetReplicas() {
		for _, member := range descriptorOf(r).GetReplicas() {
			all = append(all, member.GetNodeId())
		}
	}
	slices.Sort(all)
	return slices.Compact(all)
}

// ClusterPlan is the recovery of all ranges that cannot serve without the gone nodes.
type ClusterPlan struct {
	// Plan is what an administrator approves. It has no spans if there is nothing to recover. Its
	// start time is set only if it continues an interrupted recovery.
	Plan *adminpb.RecoveryPlan
	// Serving counts the ranges that need no recovery.
	Serving int
	// Electing is true if a range without a leader seems to have a quorum. It is in the plan, since
	// its descriptor may be stale, but the caller should first give it time to elect a leader.
	Electing bool

	tiling *tiling
}

// NewClusterPlan plans a recovery. backup may be nil. The plan's ID depends on the cluster, the
// gone nodes, the backup's checkpoint and the unserved spans with their sources. It does not depend
// on the ranges that serve, so client load does not change it.
func NewClusterPlan(s *Survey, backup *adminpb.RecoveryBackup) (*ClusterPlan, error) {
	if err := s.Check(); err != nil {
		return nil, err
	}
	unfinished := s.Unfinished()
	var bounds [][]byte
	for _, span := range unfinished.GetSpans() {
		bounds = append(bounds, span.GetStart()) // the only record of a keyspace may be removed
	}
	t, err := newTiling(s.Nodes, bounds)
	if err != nil {
		return nil, err
	}
	p := &adminpb.RecoveryPlan{
		GoneNodes: slices.Sorted(slices.Values(s.Gone)), Backup: backup,
		Started: unfinished.GetStarted(), Mode: s.Mode(),
	}
	for _, x := range t.pieces {
		if x.source == nil && x.start[0] == kv.SystemPrefix {
			return nil, ErrNoSystemRange
		}
		c := x.source.GetCopy()
		p.Spans = append(p.Spans, &adminpb.LostSpan{
			Start: x.start, End: x.end,
			RangeId: idOf(c), NodeId: c.GetNodeId(), Closed: x.source.GetClosed(),
		})
	}
	if unfinished != nil {
		p.Spans = continued(unfinished, p)
	}
	p.Id = planID(s.Nodes[0].GetClusterId(), p)
	return &ClusterPlan{Plan: p, Serving: len(t.serving), Electing: t.electing, tiling: t}, nil
}

// AllServed reports whether a range serves every key.
func (p *ClusterPlan) AllServed() bool { return len(p.tiling.pieces) == 0 }

// KeptThrough returns the timestamp up to which a plan keeps every acknowledged write to a span, or
// 0 if it may keep none. It is the later of two bounds.
//
// The first is the closed timestamp of the source's applied state. Applied entries are committed,
// so they are a prefix of the history that the gone nodes continued. All later writes to the
// replica's keys are above that timestamp, whichever leader made them, and whichever range held the
// keys after later splits and merges (ranges/closed_timestamp.go). The bound therefore holds
// however stale the replica is. Unapplied entries are kept too, but their closed timestamps do not
// count: a later leader may have overwritten them, and written at lower timestamps. Nor does the
// time of the failure count, because the replica may have been cut off long before it.
//
// The second is the backup's checkpoint, a resolved timestamp of all ranges.
//
// A transaction's lock holds both bounds below its commit timestamp. A transaction at or below the
// bounds of all spans that it wrote is therefore whole. One above any of them may lose any of its
// writes, even in a range that never stopped serving: if its commit record is lost, its remaining
// locks are aborted.
func KeptThrough(p *adminpb.RecoveryPlan, span *adminpb.LostSpan) uint64 {
	return max(span.GetClosed(), p.GetBackup().GetCheckpoint())
}

// NeedsBackup reports whether the plan's backup may have writes to a span that its source lacks.
func NeedsBackup(p *adminpb.RecoveryPlan, span *adminpb.LostSpan) bool {
	return p.GetBackup() != nil && span.GetClosed() <= p.GetBackup().GetCheckpoint()
}

// continued returns the spans of a plan that follows an interrupted one. The ranges that were
// already rebuilt serve again, but their losses still count, and the backup may not have been
// written back to them.
func continued(old, fresh *adminpb.RecoveryPlan) (spans []*adminpb.LostSpan) {
	var bounds [][]byte
	for _, s := range slices.Concat(old.GetSpans(), fresh.GetSpans()) {
		bounds = append(bounds, s.GetStart(), s.GetEnd())
	}
	slices.SortFunc(bounds, bytes.Compare)
	bounds = slices.CompactFunc(bounds, bytes.Equal)
	var previous *adminpb.LostSpan
	for i := 1; i < len(bounds); i++ {
		before, now := SpanAt(old, bounds[i-1]), SpanAt(fresh, bounds[i-1])
		worst := cmp.Or(before, now)
		if before != nil && now != nil && KeptThrough(fresh, now) < KeptThrough(fresh, before) {
			worst = now
		}
		switch {
		case worst == nil:
		case worst == previous:
			spans[len(spans)-1].End = bounds[i]
		default:
			spans = append(spans, &adminpb.LostSpan{
				Start: bounds[i-1], End: bounds[i],
				RangeId: worst.GetRangeId(), NodeId: worst.GetNodeId(), Closed: worst.GetClosed(),
			})
		}
		previous = worst
	}
	return spans
}

// SpanAt returns the span of a plan that contains an internal key, or nil.
func SpanAt(p *adminpb.RecoveryPlan, key []byte) *adminpb.LostSpan {
	spans := p.GetSpans()
	i, found := slices.BinarySearchFunc(spans, key, func(s *adminpb.LostSpan, key []byte) int {
		return bytes.Compare(s.GetStart(), key)
	})
	switch {
	case found:
		return spans[i]
	case i > 0 && bytes.Compare(key, spans[i-1].GetEnd()) < 0:
		return spans[i-1]
	}
	return nil
}

func planID(cluster uint64, p *adminpb.RecoveryPlan) string {
	h := sha256.New()
	fmt.Fprintf(h, "%d %d %d %d\n", cluster, p.GetGoneNodes(),
		p.GetBackup().GetTimeline(), p.GetBackup().GetCheckpoint())
	for _, s := range p.GetSpans() {
		fmt.Fprintf(h, "%q %q %d %d %d\n",
			s.GetStart(), s.GetEnd(), s.GetRangeId(), s.GetNodeId(), s.GetClosed())
	}
	return fmt.Sprintf("%x", h.Sum(nil)[:idBytes])
}

package recovery

import (
	"bytes"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// The phases of a recovery. After any step, the remaining replicas yield the same plan.
const (
	// Range 1 comes first, because the placement driver allocates the IDs of new ranges.
	phaseRemoveSystem = iota
	phaseSystem
	// The replicas that were not chosen go before any range restarts, so that they cannot elect a
	// leader beside it.
	phaseRemove
	// A source that does not continue its range goes before the one that does, which would answer
	// its messages with a removal notice.
	phaseNewIDs
	phaseSameIDs
	// Empty ranges come last, when no other replica holds their keys.
	phaseEmpty
	phases
)

// SystemPhases is the number of phases after which range 1 serves.
const SystemPhases = phaseSystem + 1

// Keyspace describes a keyspace in the plan's backup.
type Keyspace struct {
	Head      []byte
	LastWrite uint64 // the timestamp of its head row
}

// Contents is what the steps write that no replica may have. Both lists are in key order.
type Contents struct {
	Records []*adminpb.CopyRow // the rows under kv.SystemPrefix
	// A keyspace that is behind the backup gets a range that is held until it is reloaded.
	Keyspaces []Keyspace
}

// Steps returns the requests that make all keys served, in phases. Those of one phase may run in
// any order, but only after all earlier phases have succeeded.
func (p *ClusterPlan) Steps(backup Contents) [][]*adminpb.RebuildRequest {
	t, keyspaces := p.tiling, backup.Keyspaces
	copies := make([]*adminpb.RangeCopy, len(t.all))
	for i, r := range t.all {
		copies[i] = r.GetCopy()
	}
	above := aboveAll(copies)
	if writesBack(p.Plan) && above.GetMode().GetMode() != metapb.Mode_MODE_OFFLINE {
		// The mode is part of the batch that creates a range, so no client ever sees the range
		// without the backup's writes, even if the command dies.
		above.Mode = &metapb.RangeMode{
			Epoch: max(above.GetMode().GetEpoch()+1, p.Plan.GetStarted()),
			Mode:  metapb.Mode_MODE_OFFLINE, Reason: metapb.ReasonRecovering,
		}
	}
	request := func(node uint64) *adminpb.RebuildRequest {
		return &adminpb.RebuildRequest{
			NodeId: node, PlanId: p.Plan.GetId(), Above: offsetByNode(above, node),
			After: p.Plan.GetBackup().GetCheckpoint(),
		}
	}
	steps := make([][]*adminpb.RebuildRequest, phases)
	kept := make(map[*replica][]*adminpb.RebuildPiece)
	for _, whole := range t.pieces {
		for _, x := range whole.divide(keyspaces) {
			created := x.describe(keyspaces)
			if x.source != nil {
				kept[x.source] = append(kept[x.source], created)
				continue
			}
			// One node creates all empty ranges. It refuses overlapping ones, so two runs of the
			// same plan cannot both create a range for a key.
			r := request(t.alive[0])
			r.Pieces = []*adminpb.RebuildPiece{created}
			steps[phaseEmpty] = append(steps[phaseEmpty], r)
		}
	}
	for _, old := range t.affected {
		c := old.GetCopy()
		r := request(c.GetNodeId())
		r.Pieces, r.Source = kept[old], &adminpb.RebuildSource{
			RangeId: idOf(c), Generation: generationOf(c),
			LastIndex: old.GetLastIndex(), LastTerm: old.GetLastTerm(), Closed: old.GetClosed(),
		}
		phase := phaseOf(r)
		if phase == phaseSystem {
			r.Records = backup.Records
		}
		steps[phase] = append(steps[phase], r)
	}
	return steps
}

// phaseOf returns the phase of a step that has a source.
func phaseOf(r *adminpb.RebuildRequest) int {
	system := r.GetSource().GetRangeId() == ids.SystemRange
	switch removes := len(r.GetPieces()) == 0; {
	case system && removes:
		return phaseRemoveSystem
	case system:
		return phaseSystem
	case removes:
		return phaseRemove
	case r.GetPieces()[0].GetKeepsId():
		return phaseSameIDs
	}
	return phaseNewIDs
}

func findKeyspace(keyspaces []Keyspace, key []byte) (int, bool) {
	return slices.BinarySearchFunc(keyspaces, key, func(k Keyspace, key []byte) int {
		return bytes.Compare(k.Head, key)
	})
}

// divide cuts off the keyspaces within a piece. They were created after its source last changed.
func (x piece) divide(keyspaces []Keyspace) (parts []piece) {
	i, atStart := findKeyspace(keyspaces, x.start)
	if atStart {
		i++
	}
	for ; i < len(keyspaces) && bytes.Compare(keyspaces[i].Head, x.end) < 0; i++ {
		parts = append(parts, piece{x.start, keyspaces[i].Head, x.source})
		x.start, x.source = keyspaces[i].Head, nil
	}
	return append(parts, x)
}

func (x piece) describe(keyspaces []Keyspace) *adminpb.RebuildPiece {
	c := x.source.GetCopy()
	// A frozen range may have been absorbed, and a node that saw that refuses its ID forever.
	r := &adminpb.RebuildPiece{
		Start: x.start, End: x.end, KeepsId: bytes.Equal(x.start, startOf(c)) && !frozen(c),
	}
	if i, ok := findKeyspace(keyspaces, x.start); ok {
		// Every write to a keyspace writes its head. The source's unapplied entries do not count,
		// since they may be from a deposed leader.
		r.Hold = keyspaces[i].LastWrite > x.source.GetClosed()
	}
	return r
}

// writesBack reports whether a plan takes any data from its backup.
func writesBack(p *adminpb.RecoveryPlan) bool {
	return slices.ContainsFunc(p.GetSpans(),
		func(span *adminpb.LostSpan) bool { return NeedsBackup(p, span) })
}

// HoldsOffline reports whether a recovery keeps any replica offline.
func (s *Survey) HoldsOffline() bool {
	return slices.ContainsFunc(s.Nodes, func(n *adminpb.SurveyReply) bool {
		return slices.ContainsFunc(n.GetReplicas(),
			func(r *adminpb.SurveyedReplica) bool { return r.GetCopy().GetMode().Recovering() })
	})
}

// Mode returns the newest mode that no recovery has set, or nil. An interrupted recovery may have
// replaced it in all ranges, so its plan has it too.
func (s *Survey) Mode() *metapb.RangeMode {
	copies := []*adminpb.RangeCopy{{Mode: s.Recorded().GetMode()}}
	for _, node := range s.Nodes {
		for _, r := range node.GetReplicas() {
			if !r.GetCopy().GetMode().Recovering() {
				copies = append(copies, r.GetCopy())
			}
		}
	}
	return newestMode(copies)
}

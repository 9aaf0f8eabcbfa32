package recovercmd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/ids"
	planner "github.com/flotilla-kv/flotilla/internal/recovery"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// nodeIDGap is how many node IDs a recovery of range 1 skips, since nodes may have joined of which
// no survivor has heard.
const nodeIDGap = 100

// The versions of the records that a step writes to range 1 (RebuildRequest.records).
const (
	ifLower  = 0
	ifAbsent = 1
)

// memberRecords returns the records that a stale replica of range 1 may lack: those of the surveyed
// and the gone nodes, and the node ID counter. The gap grows with each recovery, because the
// replica may also lack the nodes that joined after the previous one.
func memberRecords(s *planner.Survey) (all []*adminpb.CopyRow, err error) {
	descriptors := make(map[uint64]*metapb.NodeDescriptor)
	var recoveries uint64
	for _, n := range s.Nodes {
		for _, d := range n.GetKnown() {
			if id := d.GetNodeId(); descriptors[id] == nil || id == n.GetNodeId() {
				descriptors[id] = d
			}
		}
		for _, r := range n.GetReplicas() {
			recoveries = max(recoveries, r.GetCopy().GetRange().GetDescriptor_().GetSettled())
		}
	}
	add := func(key, value []byte, version uint64) {
		all = append(all, &adminpb.CopyRow{Key: key, Value: value, Version: version})
	}
	nodes := slices.Concat(s.IDs(), s.Gone) // Survey.Check has shown that no other is known
	for _, id := range nodes {
		d := descriptors[id]
		if d == nil {
			d = &metapb.NodeDescriptor{NodeId: id} // enough to decommission it
		}
		value, err := meta.EncodeNode(d)
		if err != nil {
			return nil, fmt.Errorf("encode the record of n%d: %w", id, err)
		}
		add(meta.NodeKey(ids.NodeID(id)), value, ifAbsent)
		if d.GetStoreId() != 0 {
			add(meta.StoreKey(d.GetStoreId()), meta.EncodeNumber(id), ifAbsent)
		}
	}
	next := slices.Max(nodes) + 1 + nodeIDGap*(recoveries+1)
	add([]byte(meta.NodesKey), meta.EncodeNumber(next), ifLower)
	return all, nil
}

// decommission removes the gone nodes, and returns those of which range 1 has no record. That is
// possible only if another plan or command has recovered range 1.
func (r *clusterRecovery) decommission(ctx context.Context) (unregistered []uint64, err error) {
	ctx, cancel := context.WithTimeout(ctx, max(r.app.Timeout, changeTimeout))
	defer cancel()
	for _, id := range r.gone {
		switch err := declareGone(ctx, r.client, []uint64{id}); {
		case errors.Is(err, client.ErrNotFound):
			unregistered = append(unregistered, id)
		case err != nil:
			return nil, fmt.Errorf("decommission n%d: %w", id, err)
		default:
			r.app.Logf("decommissioned n%d", id)
		}
	}
	return unregistered, nil
}

// checkRegistered fails if the placement driver hears from a node that the survey missed.
func (r *clusterRecovery) checkRegistered(ctx context.Context) error {
	reply, err := call(ctx, r, r.client, adminpb.AdminClient.Status, &adminpb.StatusRequest{})
	if err != nil {
		return fmt.Errorf("check the members: %w", err)
	}
	return unregisteredError(reply.GetProblems())
}

func unregisteredError(problems []string) error {
	for _, p := range problems {
		if node, ok := strings.CutSuffix(p, " is sending reports but is not registered"); ok {
			return fmt.Errorf("%s, so it may serve the recovered keys too (split brain): stop %s and keep its directory, which may have newer data", humanize.Printable(p), humanize.Printable(node))
		}
	}
	return nil
}

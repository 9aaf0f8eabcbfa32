package rebuild

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/recovery"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// retryInterval is the delay between calls to a placement driver that is not running yet.
const retryInterval = 200 * time.Millisecond

// nodeIDGap is how many node IDs a recovery of range 1 skips, since nodes may have joined of which
// no survivor has heard.
const nodeIDGap = 100

// The versions of the records that a step writes to range 1 (RebuildRequest.records).
const (
	ifLower  = 0
	ifAbsent = 1
)

// MemberRecords returns the records that a stale replica of range 1 may lack: those of the surveyed
// and the gone nodes, and the node ID counter. The gap grows with each recovery, because the
// replica may also lack the nodes that joined after the previous one.
func MemberRecords(s *recovery.Survey) (all []*adminpb.CopyRow, err error) {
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

// CheckRegistered fails if the placement driver hears from a node that the survey missed.
func (r *Cluster) CheckRegistered(ctx context.Context) error {
	reply, err := ops.Call(ctx, r.Conn, adminpb.AdminClient.Status, &adminpb.StatusRequest{})
	if err != nil {
		return fmt.Errorf("check the members: %w", err)
	}
	return unregisteredError(reply)
}

func unregisteredError(reply *adminpb.StatusReply) error {
	for _, p := range finding.Entries(reply) {
		if p.Kind == finding.Unregistered {
			return fmt.Errorf("%s, so it may serve the recovered keys too (split brain): stop %v and keep its directory, which may have newer data", humanize.Printable(p.Text), p.Node)
		}
	}
	return nil
}

// DeclareGone decommissions nodes at once. It waits for the placement driver until ctx ends.
func DeclareGone(ctx context.Context, c ops.Caller, gone []uint64) error {
	request := &adminpb.SetStandingRequest{
		NodeIds: gone, Standing: metapb.NodeStanding_NODE_STANDING_DECOMMISSIONED, Gone: true,
	}
	var last error
	for ; ctx.Err() == nil; time.Sleep(retryInterval) {
		_, err := ops.Call(ctx, c, adminpb.AdminClient.SetStanding, request)
		if !errors.Is(err, client.ErrUnavailable) {
			return err
		}
		if last == nil || ctx.Err() == nil {
			last = err
		}
	}
	return cmp.Or(last, ctx.Err())
}

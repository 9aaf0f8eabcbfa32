package interleave

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

type rangeChange string

const (
	splitRange     rangeChange = "split"
	mergeRange     rangeChange = "merge"
	transferLeader rangeChange = "transfer"
	moveReplicas   rangeChange = "move"
)

// rangeChanges lists a change twice if it should be twice as likely.
func rangeChanges(p *protocol) []rangeChange {
	if p.isEtcd {
		return []rangeChange{transferLeader, transferLeader, moveReplicas}
	}
	return []rangeChange{splitRange, splitRange, mergeRange, transferLeader, transferLeader, moveReplicas}
}

func internalKey(key string) []byte { return append([]byte{kv.UserPrefix}, key...) }

func (w *workload) split(ctx context.Context, key string) error {
	request := &adminpb.SplitRangeRequest{Key: internalKey(key)}
	_, err := ops.Call(ctx, pick(w.clients), adminpb.AdminClient.SplitRange, request)
	return err
}

// changeRange starts a change of the range that holds one of the burst's keys.
func (w *workload) changeRange(b *burst, change rangeChange) error {
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
	defer cancel()
	c, key := pick(w.clients), pick(b.keys)
	if change == splitRange {
		return w.split(ctx, key)
	}
	lookup := &adminpb.LookupRequest{Start: internalKey(key)}
	if b.protocol.isEtcd {
		lookup = &adminpb.LookupRequest{Start: []byte{kv.KeyspacePrefix}, End: []byte{kv.KeyspacePrefix + 1}}
	}
	found, err := ops.Call(ctx, c, adminpb.AdminClient.Lookup, lookup)
	if len(found.GetRanges()) == 0 {
		return errors.Join(err, errors.New("found no range"))
	}
	d := pick(found.Ranges).GetDescriptor_()
	request := &adminpb.OperateRequest{RangeId: d.RangeId}
	switch change {
	case transferLeader:
		transfer := &adminpb.TransferLeaderRequest{RangeId: d.RangeId, ToNode: pick(d.Replicas).NodeId}
		_, err = ops.Call(ctx, c, adminpb.AdminClient.TransferLeader, transfer)
		return err
	case mergeRange:
		request.What = &adminpb.OperateRequest_Merge{Merge: &adminpb.MergeWith{}}
	default:
		to := &adminpb.Relocate{}
		for _, n := range rand.Perm(w.cluster.Nodes)[:w.cluster.Replicas] {
			to.Nodes = append(to.Nodes, uint64(n+1))
		}
		request.What = &adminpb.OperateRequest_Relocate{Relocate: to}
	}
	_, err = ops.Call(ctx, c, adminpb.AdminClient.Operate, request)
	return err
}

package rollout

import (
	"context"
	"testing"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// dormantCluster lists one dormant range for many.
type dormantCluster struct {
	fakeCluster
	unconfirmed [3]uint32
	leaderless  uint64
	tolerates   uint32
}

func (f *dormantCluster) Status(ctx context.Context, r *adminpb.StatusRequest) (*adminpb.StatusReply, error) {
	reply, err := f.fakeCluster.Status(ctx, r)
	reply.Leaderless, reply.Tolerates = f.leaderless, f.tolerates
	for i, n := range f.unconfirmed {
		reply.Nodes[i].Unconfirmed = n
	}
	return reply, err
}

func (f *dormantCluster) ListRanges(
	context.Context, *adminpb.ListRangesRequest,
) (*adminpb.ListRangesReply, error) {
	info := f.info()
	info.Dormant, info.Descriptor_.End = true, []byte{kv.UserPrefix}
	return &adminpb.ListRangesReply{
		Ranges: []*adminpb.RangeInfo{info},
		Folded: &adminpb.FoldedRanges{End: []byte{kv.EndPrefix}, Gap: f.gap},
	}, nil
}

// The node under test is n3. No replica reports an applied index, so none may be examined.
func TestTheCheckWaitsForUnconfirmedDormantReplicas(t *testing.T) {
	for name, c := range map[string]struct {
		cluster    dormantCluster
		full, self bool
	}{
		"confirmed":         {dormantCluster{tolerates: 1}, true, true},
		"gap":               {dormantCluster{fakeCluster: fakeCluster{gap: true}}, false, false},
		"own":               {dormantCluster{unconfirmed: [3]uint32{2: 1}, tolerates: 1}, false, false},
		"needed peer":       {dormantCluster{unconfirmed: [3]uint32{1: 1}}, false, true},
		"spare peer":        {dormantCluster{unconfirmed: [3]uint32{1: 1}, tolerates: 1}, true, true},
		"lost ranges":       {dormantCluster{unconfirmed: [3]uint32{2: 2}, leaderless: 2}, false, true},
		"not all were lost": {dormantCluster{unconfirmed: [3]uint32{2: 3}, leaderless: 2}, false, false},
	} {
		c.cluster.roles, c.cluster.states = "vvv", "hhh"
		for selfOnly, want := range map[bool]bool{false: c.full, true: c.self} {
			check := &checker{Cluster: &c.cluster, self: 3, selfOnly: selfOnly}
			if err := check.check(t.Context()); (err == nil) != want {
				t.Errorf("%s, selfOnly %v: %v", name, selfOnly, err)
			}
		}
	}
}

package rollout

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// fakeCluster has one busy range, which n1 leads. Its strings have one letter for each node.
type fakeCluster struct {
	roles  string // voter, learner, incoming, outgoing, or - for no replica
	states string // up, down, quiet for a moment, behind, halted, or stale: it does not reach this node
	hosts  string // addresses, if they matter
	under  uint64
	gap    bool
}

func (f *fakeCluster) Status(context.Context, *adminpb.StatusRequest) (*adminpb.StatusReply, error) {
	reply := &adminpb.StatusReply{Ranges: 1, UnderReplicated: f.under}
	for i, s := range f.states {
		silent := map[rune]float64{'d': 60, 'q': 6}[s]
		reply.Nodes = append(reply.Nodes, &adminpb.NodeStatus{
			Node: &metapb.NodeDescriptor{NodeId: uint64(i + 1)}, Live: silent == 0, SilentSeconds: silent,
		})
	}
	for i, host := range f.hosts {
		reply.Nodes[i].Node.Address = string(host)
	}
	return reply, nil
}

func (f *fakeCluster) info() *adminpb.RangeInfo {
	d := &metapb.RangeDescriptor{RangeId: 1, Start: []byte{kv.SystemPrefix}, End: []byte{kv.EndPrefix}}
	if f.gap {
		d.Start = append(d.Start, 1)
	}
	roles := map[rune]metapb.ReplicaRole{
		'v': metapb.ReplicaRole_REPLICA_ROLE_VOTER,
		'l': metapb.ReplicaRole_REPLICA_ROLE_LEARNER,
		'i': metapb.ReplicaRole_REPLICA_ROLE_VOTER_INCOMING,
		'o': metapb.ReplicaRole_REPLICA_ROLE_VOTER_DEMOTING,
	}
	for i, letter := range f.roles {
		if role, ok := roles[letter]; ok {
			d.Replicas = append(d.Replicas, &metapb.Replica{NodeId: uint64(i + 1), Role: role})
		}
	}
	return &adminpb.RangeInfo{Descriptor_: d, LeaderNode: 1}
}

func (f *fakeCluster) ListRanges(
	context.Context, *adminpb.ListRangesRequest,
) (*adminpb.ListRangesReply, error) {
	return &adminpb.ListRangesReply{
		Ranges: []*adminpb.RangeInfo{f.info()},
		Folded: &adminpb.FoldedRanges{End: []byte{kv.EndPrefix}, Gap: f.gap},
	}, nil
}

// Applied lets the leader apply an entry per millisecond, and the followers trail it by 50.
func (f *fakeCluster) Applied(_ context.Context, node ids.NodeID, _ []uint64) (*adminpb.AppliedReply, error) {
	index := uint64(time.Now().UnixMilli())
	switch state := f.states[node-1]; {
	case state == 'd':
		return nil, errors.New("connection refused")
	case state == 'h':
		index = 0
	case state == 'b':
		index = 1
	case node != 1:
		index -= 50
	}
	return &adminpb.AppliedReply{Indexes: []uint64{index}, Leads: []bool{node == 1}}, nil
}

func (f *fakeCluster) RoundTrip() time.Duration { return 0 }

func (f *fakeCluster) ProbeFrom(_ context.Context, peer ids.NodeID) error {
	if slices.Contains([]byte("ds"), f.states[peer-1]) {
		return errors.New("connection refused")
	}
	return nil
}

// The node under test is the last one.
func TestTheGateOpensOnlyIfTheNextNodeMayStop(t *testing.T) {
	const open = "<nil>"
	for name, c := range map[string]struct {
		cluster fakeCluster
		want    string
	}{
		"one node":       {fakeCluster{roles: "v", states: "u"}, open},
		"two nodes":      {fakeCluster{roles: "v-", states: "uu"}, open},
		"three nodes":    {fakeCluster{roles: "vvv", states: "uuu"}, open},
		"still growing":  {fakeCluster{roles: "vll", states: "uuu", under: 1}, "under-replicated"},
		"stale DNS":      {fakeCluster{roles: "vvv", states: "usu"}, "n2 does not reach"},
		"not live":       {fakeCluster{roles: "vvv-", states: "uuud"}, "as live"},
		"behind":         {fakeCluster{roles: "vvvvv", states: "uuuub"}, "n5 has not caught up"},
		"peer behind":    {fakeCluster{roles: "vvv", states: "ubu"}, "n2 has not caught up"},
		"peer halted":    {fakeCluster{roles: "vvv", states: "uhu"}, "n2 has not caught up"},
		"lost volume":    {fakeCluster{roles: "vvv-", states: "uudu"}, "until n3 is back"},
		"being replaced": {fakeCluster{roles: "vvoi", states: "uudu"}, "until n3 is back"},
		"replaced":       {fakeCluster{roles: "vv-v", states: "uudu"}, open},
		"four of five":   {fakeCluster{roles: "vvvvv", states: "uduuu", under: 1}, open},
		"three of five":  {fakeCluster{roles: "vvvvv", states: "udduu"}, "until n2 is back"},
		"dead leader":    {fakeCluster{roles: "vvvvv", states: "duuuu"}, "r1 has no leader"},
		"unknown range":  {fakeCluster{roles: "vvv", states: "uuu", gap: true}, "no leader"},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			var g Gate
			if g.Err() == nil {
				t.Error("the gate is open before the first check")
			}
			go g.Run(ctx, ids.NodeID(len(c.cluster.states)), &c.cluster)
			<-time.After(time.Minute)
			if got := fmt.Sprint(g.Err()); !strings.Contains(got, c.want) {
				t.Errorf("%s: got %q, want %q", name, got, c.want)
			}
		})
	}
}

func TestAPodWaitsOnlyForItsOwnReachabilityAndData(t *testing.T) {
	const open = "<nil>"
	for name, c := range map[string]struct {
		cluster fakeCluster
		want    string
	}{
		"peer down":     {fakeCluster{roles: "vvv", states: "udu", under: 1}, open},
		"peer behind":   {fakeCluster{roles: "vvv", states: "ubu"}, open},
		"lost range":    {fakeCluster{roles: "vv--v", states: "dduub"}, open},
		"unknown range": {fakeCluster{roles: "vvv", states: "udu", gap: true}, open},
		"added pod":     {fakeCluster{roles: "vvv-", states: "uudu", hosts: "abcd"}, open},
		"lost volume":   {fakeCluster{roles: "vvv-", states: "uudu", hosts: "abcc"}, "not been replaced"},
		"and a pause":   {fakeCluster{roles: "vvv-", states: "uqdu", hosts: "abcc"}, "not been replaced"},
		"and a failure": {fakeCluster{roles: "vvv-", states: "uddu", hosts: "abcc"}, open},
		"replacing":     {fakeCluster{roles: "vvoi", states: "uudu", hosts: "abcc"}, "not been replaced"},
		"behind":        {fakeCluster{roles: "vvv", states: "udb"}, "n3 has not caught up"},
		"stale DNS":     {fakeCluster{roles: "vvv", states: "usu"}, "n2 does not reach"},
		"still growing": {fakeCluster{roles: "vll", states: "uuu", under: 1}, "under-replicated"},
	} {
		synctest.Test(t, func(t *testing.T) {
			var g Gate
			go g.Run(t.Context(), ids.NodeID(len(c.cluster.states)), &c.cluster)
			<-time.After(time.Minute)
			if got := fmt.Sprint(g.SelfErr()); !strings.Contains(got, c.want) {
				t.Errorf("%s: got %q, want %q", name, got, c.want)
			}
		})
	}
}

package sim

import (
	"runtime"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// tooLong is the CPU time limit for one driver call. If a call took longer, nodes would soon start
// looking for another driver. The calls below take about a tenth of the limit.
const tooLong = time.Second

// took fails if f uses more than tooLong of CPU time.
func took(t *testing.T, what string, f func()) {
	t.Helper()
	begin := threadTime()
	f()
	d := threadTime() - begin
	if t.Logf("%s: %.1f ms", what, ms(d)); d > tooLong {
		t.Errorf("%s keeps the driver busy for %v", what, d)
	}
}

func TestLargeConstrainedScatterIsIncremental(t *testing.T) {
	runtime.LockOSThread() // for threadTime
	defer runtime.UnlockOSThread()
	const few, ranges = 30, 16_384
	specs := make([]NodeSpec, few)
	for i := range specs {
		specs[i].Zone = "a"
	}
	c := newBigCluster(t, bigClusterNodes, ranges, specs...)
	c.spread = few / 3 // these nodes hold all ranges
	c.replicas = func(i int) [3]uint64 {
		at := func(j int) uint64 { return uint64((i+j)%c.spread + 1) }
		return [3]uint64{at(0), at(1), at(2)}
	}
	c.fullReports()
	c.d.Pause(true, "a test", func(*metapb.PlacementSettings, error) {})
	c.second()
	c.d.SetRules(&adminpb.SetRulesRequest{Rules: &metapb.RuleSet{
		Version: c.d.Rules().GetVersion(),
		Rules:   []*metapb.Rule{{Name: "all", Replicas: 3, Require: []string{"zone=a"}}}},
	}, func(r *adminpb.SetRulesReply, err error) {
		if err != nil || len(r.GetFaults()) > 0 {
			t.Fatal(r, err)
		}
	})
	for range 20 {
		c.second()
	}
	took(t, "the call", func() {
		r, err := c.d.Operate(&adminpb.OperateRequest{What: &adminpb.OperateRequest_Scatter{
			Scatter: &adminpb.Scatter{Start: []byte{kv.UserPrefix}}}})
		if err != nil || r.GetScatter().GetWaiting() == 0 || len(r.GetOperators()) == 0 {
			t.Fatal(r, err)
		}
	})
	longest := time.Duration(0)
	for range 20 {
		longest = max(longest, c.second())
	}
	if t.Logf("longest step %.1f ms", ms(longest)); longest > tooLong {
		t.Errorf("a step takes %v", longest)
	}
}

func TestStuckReasonsAreCheap(t *testing.T) {
	runtime.LockOSThread() // for threadTime
	defer runtime.UnlockOSThread()
	c := newBigCluster(t, bigClusterNodes, 100_000)
	c.fullReports()
	for range 10 {
		for _, r := range c.nodes {
			r.ReadOnly = true // no node can take a replica or a leader
		}
		c.second()
	}
	const first = 300 // nearly all ranges of these nodes are stuck for the same reason
	var of []ids.NodeID
	for _, more := range []int{10, 30, 100} {
		for len(of) < more {
			of = append(of, ids.NodeID(first+len(of)))
		}
		c.d.SetStanding(of, metapb.NodeStanding_NODE_STANDING_DECOMMISSIONING,
			func(_ []*adminpb.NodeProgress, err error) {
				if err != nil {
					t.Fatal(err)
				}
			})
		c.second()
		var reply *adminpb.NodesReply
		took(t, "nodes ls", func() { reply = c.d.Nodes(c.now) })
		for _, p := range reply.GetNodes()[first-1:][:more] {
			if len(p.GetStuck()) == 0 {
				t.Fatalf("of %d: no reason for %v", more, p)
			}
		}
		t.Log(reply.GetNodes()[first].GetStuck())
	}
}

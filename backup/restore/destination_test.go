package restore

import (
	"testing"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func TestCheckDisks(t *testing.T) {
	t.Parallel()
	const gib = 1 << 30
	free := func(gibs uint64) *adminpb.NodeStatus {
		return &adminpb.NodeStatus{Live: true, DiskBytes: 1000 * gib, DiskFreeBytes: gibs * gib}
	}
	full, dead := free(100), free(100)
	full.ReadOnly, dead.Live = true, false
	type nodes = []*adminpb.NodeStatus
	for name, c := range map[string]struct {
		nodes nodes
		fits  bool
	}{
		"room on each":                  {nodes{free(11), free(11), free(11)}, true},
		"no room for the reserve":       {nodes{free(10), free(10), free(10)}, false},
		"one large disk":                {nodes{free(900), free(11), free(5)}, false},
		"spread over small disks":       {nodes{free(9), free(9), free(9), free(9)}, true},
		"a node that rejects writes":    {nodes{free(11), free(11), full}, false},
		"room only on a dead node":      {nodes{free(11), free(11), free(1), dead}, false},
		"fewer nodes than the replicas": {nodes{free(11)}, true},
		"a disk of unknown size":        {nodes{{Live: true}}, true},
	} {
		if err := checkDisks(c.nodes, 10*gib, 3); (err == nil) != c.fits {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestReplicasOf(t *testing.T) {
	t.Parallel()
	rules := &metapb.RuleSet{Rules: []*metapb.Rule{
		{Prefix: []byte("a/"), Replicas: 5}, {Keyspace: "k", Replicas: 7}, {Replicas: 3},
	}}
	for scope, want := range map[Scope]int{
		{}: 3, {Prefix: "a"}: 3, {Prefix: "a/b"}: 5, {Keyspace: "k"}: 7, {Keyspace: "other"}: 3,
	} {
		if got := replicasOf(rules, scope); got != want {
			t.Errorf("%v has %d replicas, want %d", scope, got, want)
		}
	}
}

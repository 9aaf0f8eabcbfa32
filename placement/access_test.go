package placement

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func TestNoNodeLearnsOfAccessBeforeTheDefaultListIsStored(t *testing.T) {
	t.Parallel()
	kv := newMemKV()
	start := func(defaultVersion uint64) *Driver {
		first := func(version.Cluster) *metapb.AccessList {
			return &metapb.AccessList{Version: defaultVersion}
		}
		d := NewDriver(Config{Self: 1, ClusterID: 7, KV: kv, DefaultAccess: first})
		d.SetActive(true, 0)
		return d
	}
	kv.delayed = true
	d := start(3)
	report := &metapb.NodeReport{Node: knowing(version.Newest, firstNode(1))}
	for ; !d.Active(); kv.deliver(nil) {
		if l := d.Report(0, report).GetAccess(); l != nil || len(kv.later) == 0 {
			t.Fatalf("a loading driver has sent the list %v, and has %d requests", l, len(kv.later))
		}
	}
	if l := d.Report(0, report).GetAccess(); l.GetVersion() != 3 {
		t.Fatalf("the driver has sent %v", l)
	}
	if kv.delayed = false; start(4).Access().GetVersion() != 3 {
		t.Error("the next driver has replaced the stored list")
	}
}

package placement

import (
	"errors"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// versioned returns a driver that supports cluster versions up to 3.
func versioned(t *testing.T, kv *memKV) *Driver {
	t.Helper()
	d := NewDriver(Config{Self: 1, ClusterID: 7, KV: kv, Newest: 3})
	d.SetActive(true, 0)
	if !d.Active() {
		t.Fatal("driver did not read its registry")
	}
	return d
}

func knowing(newest version.Cluster, n *metapb.NodeDescriptor) *metapb.NodeDescriptor {
	n.NewestVersion = uint64(newest)
	return n
}

func firstNode(life uint64) *metapb.NodeDescriptor {
	return &metapb.NodeDescriptor{NodeId: 1, StoreId: 50, Address: "a:1", Life: life}
}

func joins(t *testing.T, d *Driver, store uint64, newest version.Cluster) (*adminpb.JoinReply, error) {
	t.Helper()
	r := joining(store)
	r.Node = knowing(newest, r.Node)
	return join(t, d, r)
}

// reportNeed makes node 1 report that it needs version v.
func reportNeed(d *Driver, v version.Cluster) {
	d.Report(0, &metapb.NodeReport{
		Node: knowing(3, firstNode(9)), NeedsVersion: uint64(v),
	})
}

// The cluster accepts older binaries until a newer format is needed, and upgrades only as far as
// needed.
func TestVersionRisesWhenItIsNeeded(t *testing.T) {
	t.Parallel()
	d := versioned(t, newMemKV())
	d.Report(0, &metapb.NodeReport{Node: knowing(3, firstNode(1)), Full: true})
	d.Step(0)
	if _, err := joins(t, d, 60, 1); err != nil || d.version != 1 {
		t.Fatalf("version %d; join by a first-release node returned %v", d.version, err)
	}
	reportNeed(d, 2)
	d.Step(0)
	if d.version != 1 {
		t.Fatalf("version %d with a node that supports only 1", d.version)
	}
	d.cluster.setMembership(d.cluster.nodes[2], memberDecommissioned, 1<<40)
	if d.Step(0); d.version != 1 {
		t.Fatalf("a request that was refused earlier raised the version to %d", d.version)
	}
	if reportNeed(d, 2); d.version != 2 {
		t.Fatalf("version %d, want 2", d.version)
	}
}

func TestVersionRisesWhenAllNodesSupportIt(t *testing.T) {
	t.Parallel()
	kv := newMemKV()
	d := versioned(t, kv)
	says := func(n *metapb.NodeDescriptor) uint64 {
		d.Report(0, &metapb.NodeReport{Node: n, Full: true, NeedsVersion: 2})
		d.Step(0)
		return d.Report(0, &metapb.NodeReport{Node: n}).GetClusterVersion()
	}
	if v := says(knowing(0, firstNode(1))); v != 1 {
		t.Fatalf("a first-release bootstrap node received version %d", v)
	}
	second, err := joins(t, d, 60, 3)
	if err != nil || second.GetClusterVersion() != 1 {
		t.Fatalf("%v, %v", second, err)
	}
	if v := says(knowing(2, firstNode(2))); v != 2 {
		t.Fatalf("version %d when all nodes support 2", v)
	}
	if v := d.Status(0).GetClusterVersion(); v != 2 {
		t.Fatalf("status shows version %d", v)
	}
	// The version never decreases, regardless of the driver or the nodes' reports.
	next := versioned(t, kv)
	next.Report(0, &metapb.NodeReport{Node: knowing(1, firstNode(3)), Full: true})
	next.Step(0)
	if next.version != 2 {
		t.Fatalf("the next driver is at version %d", next.version)
	}
}

func TestADecommissionedNodeDoesNotHoldTheVersionBack(t *testing.T) {
	t.Parallel()
	d := versioned(t, newMemKV())
	d.Report(0, &metapb.NodeReport{Node: knowing(3, firstNode(1)), Full: true})
	if _, err := joins(t, d, 60, 1); err != nil {
		t.Fatal(err)
	}
	reportNeed(d, 3)
	d.Step(0)
	if d.version != 1 {
		t.Fatalf("version %d, but n2 supports only 1", d.version)
	}
	d.storeMembership(2, memberDecommissioned, func(error) {})
	d.cluster.setMembership(d.cluster.nodes[2], memberDecommissioned, 1<<40)
	if reportNeed(d, 3); d.version != 3 {
		t.Fatalf("version %d without n2", d.version)
	}
}

func TestOlderBinaryIsRejected(t *testing.T) {
	t.Parallel()
	kv := newMemKV()
	d := versioned(t, kv)
	d.Report(0, &metapb.NodeReport{Node: knowing(3, firstNode(1)), Full: true})
	back, err := joins(t, d, 60, 3)
	if err != nil {
		t.Fatal(err)
	}
	kv.delayed = true
	reportNeed(d, 3) // begins to raise the version
	_, err = joins(t, d, 70, 2)
	if !errors.Is(err, ErrOldBinary) {
		t.Fatalf("join during a version upgrade: %v", err)
	}
	for kv.delayed = false; len(kv.later) > 0; {
		kv.deliver(nil)
	}
	if _, err := joins(t, d, 70, 2); !errors.Is(err, ErrOldBinary) ||
		!strings.Contains(err.Error(), "start the node with the same binary as the others") {
		t.Fatalf("joined with %v", err)
	}
	if reply, err := joins(t, d, 70, 3); err != nil || reply.GetClusterVersion() != 3 {
		t.Fatalf("%v, %v", reply, err)
	}
	// A member that returns with an older binary is rejected with the reason, and counts as down.
	old := &metapb.NodeDescriptor{
		NodeId: back.GetNodeId(), StoreId: 60, Address: "s60:1", Life: 2, NewestVersion: 2,
	}
	reply := d.Report(0, &metapb.NodeReport{Node: old, Full: true})
	if reply.GetClusterVersion() != 3 || d.cluster.nodes[2].reported {
		t.Fatalf("reply %v", reply)
	}
}

func TestARefusedRequestRaisesNoLowerVersion(t *testing.T) {
	t.Parallel()
	d := versioned(t, newMemKV())
	if _, err := joins(t, d, 60, 2); err != nil {
		t.Fatal(err)
	}
	reportNeed(d, 3)
	_, err := d.Finalize()
	if d.Step(0); d.version != 1 || !errors.Is(err, ErrRefused) || !strings.HasSuffix(err.Error(), "n2") {
		t.Errorf("version %d; finalizing returned %v", d.version, err)
	}
}

// A node already counts as live and upgraded while its new descriptor is being written.
func TestRequestsForAVersionWaitForAnUpgradedNodesDescriptor(t *testing.T) {
	t.Parallel()
	kv := newMemKV()
	d := NewDriver(Config{Self: 1, ClusterID: 7, KV: kv, Newest: version.Quotas})
	d.SetActive(true, 0)
	d.Report(0, &metapb.NodeReport{Node: knowing(version.Quotas-1, firstNode(1)), Full: true})
	want := func(want error) {
		t.Helper()
		_, err := d.Finalize()
		var quotaErr error
		quota := &adminpb.SetQuotasRequest{Set: []*metapb.Quota{{Prefix: []byte("a/")}}}
		d.SetQuotas(quota, func(err error) { quotaErr = err })
		if !errors.Is(err, want) || !errors.Is(quotaErr, want) {
			t.Errorf("got %v and %v, want %v", err, quotaErr, want)
		}
	}
	want(ErrRefused)
	kv.delayed = true
	d.Report(0, &metapb.NodeReport{Node: knowing(version.Quotas, firstNode(2)), Full: true})
	want(meta.ErrRetry)
	kv.delayed = false
	kv.deliver(nil)
	want(nil)
}

func TestBackgroundWorkEndsNoRollback(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ createdBy, used, want version.Cluster }{
		{version.Aborts, version.Keyspaces, version.Keyspaces},
		{version.Aborts, version.Backups, version.KeyspaceControls},
		{version.KeyspaceControls, version.Keyspaces, version.KeyspaceControls},
	} {
		kv := newMemKV()
		var d *Driver
		report := &metapb.NodeReport{Full: true}
		for i, newest := range []version.Cluster{c.createdBy, version.KeyspaceControls} {
			d = NewDriver(Config{Self: 1, ClusterID: 7, KV: kv, Newest: newest})
			d.SetActive(true, 0)
			report.Node = knowing(newest, firstNode(uint64(i+1)))
			d.Report(0, report)
		}
		d.needVersion(c.used)
		before := d.Status(0).GetOldestRelease()
		report.WantsVersion = uint64(version.KeyspaceControls)
		if d.Report(0, report); d.version != c.want || d.Status(0).GetOldestRelease() != before {
			t.Errorf("%+v: version %d, after promising %s", c, d.version, before)
		}
		if reply, err := d.Finalize(); reply.GetOldestRelease() != "v0.3.0" {
			t.Errorf("%+v: finalizing returned %v, %v", c, reply, err)
		}
	}
	if version.Newest.OldestRelease() == "" {
		t.Error("the newest cluster version belongs to no release")
	}
}

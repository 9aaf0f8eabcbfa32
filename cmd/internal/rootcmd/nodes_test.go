package rootcmd

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	active          = metapb.NodeStanding_NODE_STANDING_ACTIVE
	draining        = metapb.NodeStanding_NODE_STANDING_DRAINING
	decommissioning = metapb.NodeStanding_NODE_STANDING_DECOMMISSIONING
	left            = metapb.NodeStanding_NODE_STANDING_DECOMMISSIONED
)

func threeNodes(t *testing.T) (*fakeAdmin, *shell) {
	f, s := newFake(t)
	f.nodes = []*adminpb.NodeProgress{progress(1, active), progress(2, active), progress(3, active)}
	f.refuse = map[uint64]string{}
	return f, s
}

func TestDrainWaitsUntilANodeLeadsNothing(t *testing.T) {
	t.Parallel()
	f, s := threeNodes(t)
	n := f.find(2)
	n.LeadersLeft, n.LeadersMost, n.SecondsLeft = 30, 30, 12
	f.change = func(f *fakeAdmin) {
		if n.Status.Standing == draining && n.LeadersLeft > 0 {
			n.LeadersLeft -= 10
		}
	}
	code, out, errOut := s.run("", "nodes", "drain", "n2", "--interval", "1ms")
	if code != cli.ExitOK || out != "" || !slices.Contains(f.requests, "draining") {
		t.Errorf("exit %d, %q, requests %v", code, out, f.requests)
	}
	golden(t, "drain", errOut)
	// Repeating the command sends no change request.
	f.requests = nil
	out = s.want(cli.ExitOK, "", "nodes", "drain", "2", "-o", "json")
	if slices.Contains(f.requests, "draining") {
		t.Errorf("the repeated command sent requests: %v", f.requests)
	}
	golden(t, "drain.json", out)
	s.want(cli.ExitOK, "", "nodes", "undrain", "n2")
	if n.Status.Standing != active {
		t.Errorf("n2 is %v", n.Status.Standing)
	}
}

func TestDecommissionResumesAfterInterrupt(t *testing.T) {
	t.Parallel()
	f, s := threeNodes(t)
	n := f.find(3)
	n.ReplicasLeft, n.ReplicasMost, n.BytesLeft = 100, 100, 5<<30
	ctx, cancel := context.WithCancel(t.Context())
	f.change = func(f *fakeAdmin) {
		if f.polls == 3 {
			cancel() // the user presses Ctrl-C
		}
	}
	var out, errOut bytes.Buffer
	args := []string{"--endpoints", f.addr, "nodes", "decommission", "n3", "--interval", "1ms"}
	if code := Run(ctx, args, nil, &out, &errOut); code != cli.ExitError ||
		!strings.Contains(errOut.String(), "interrupted: the change continues") {
		t.Fatalf("exit %d: %s", code, errOut.String())
	}
	f.mu.Lock()
	f.requests = nil
	f.change = func(*fakeAdmin) {
		n.ReplicasLeft, n.BytesLeft = n.ReplicasLeft/2, n.BytesLeft/2
		if n.ReplicasLeft == 0 {
			n.Status.Standing = left
		}
	}
	f.mu.Unlock()
	_, _, text := s.run("", "nodes", "decommission", "n3", "--interval", "1ms")
	golden(t, "decommission", text)
	if slices.Contains(f.requests, "decommissioning") {
		t.Error("the second run repeated the request")
	}
	if code, _, text := s.run("", "nodes", "decommission", "n3"); code != cli.ExitOK ||
		text != "OK  n3 is decommissioned\n" {
		t.Errorf("after completion: exit %d: %s", code, text)
	}
}

func TestStuckChangeFailsWithReason(t *testing.T) {
	t.Parallel()
	f, s := threeNodes(t)
	n := f.find(3)
	n.ReplicasLeft, n.ReplicasMost = 7, 100
	n.Stuck = []string{"r12: no node is allowed by rule eu"}
	code, _, errOut := s.run("", "nodes", "decommission", "n3", "--interval", "1ms",
		"--stuck-after", "5ms")
	if code != cli.ExitError {
		t.Errorf("exit %d", code)
	}
	golden(t, "stuck", errOut)
	n.Status.Standing = active
	f.change = func(f *fakeAdmin) {
		if f.polls%4 == 0 {
			n.Status.Standing = active // another user runs undrain
		}
	}
	n.LeadersLeft = 3
	code, _, errOut = s.run("", "nodes", "drain", "n3", "--interval", "1ms")
	if code != cli.ExitError || !strings.Contains(errOut, "n3 is now active: its state was changed") {
		t.Errorf("exit %d: %s", code, errOut)
	}
}

func TestNodesAreRefusedTogether(t *testing.T) {
	t.Parallel()
	f, s := threeNodes(t)
	f.refuse[3] = "refused: rule default keeps 3 copies, and without n2, n3 only 1 would be left"
	for _, verb := range []string{"decommission", "drain"} {
		code, _, errOut := s.run("", "nodes", verb, "n2", "n3", "--no-wait")
		if code != cli.ExitError || errOut != "flotilla: "+f.refuse[3]+"\n" ||
			f.find(2).Status.Standing != active {
			t.Errorf("exit %d, n2 is %v: %s", code, f.find(2).Status.Standing, errOut)
		}
	}
	if code, _, errOut := s.run("", "nodes", "drain", "n2", "n9"); code != cli.ExitNotFound ||
		f.find(2).Status.Standing != active {
		t.Errorf("exit %d: %s", code, errOut)
	}
	f.refuse = nil
	s.want(cli.ExitOK, "", "nodes", "drain", "n2", "n3", "--no-wait")
	if f.find(2).Status.Standing != draining || f.find(3).Status.Standing != draining {
		t.Error("accepted, but not drained")
	}
	s.want(cli.ExitOK, "", "nodes", "undrain", "n3", "n2")
	if f.find(2).Status.Standing != active || f.find(3).Status.Standing != active {
		t.Error("accepted, but not undrained")
	}
}

func TestDrainIgnoresNewDriver(t *testing.T) {
	t.Parallel()
	f, s := threeNodes(t)
	n := f.find(2)
	n.LeadersLeft, n.LeadersMost = 5, 5
	all := f.nodes
	f.change = func(f *fakeAdmin) {
		switch f.polls {
		case 3: // no placement driver
			f.nodes = nil
		case 4: // a new driver, which does not know what n2 leads
			f.nodes, n.Unknown, n.LeadersLeft = all, true, 0
		case 6:
			n.Unknown, n.LeadersLeft = false, 4
		case 8:
			n.LeadersLeft = 0
		}
	}
	s.want(cli.ExitOK, "", "nodes", "drain", "n2", "--interval", "1ms")
	if f.polls != 8 {
		t.Errorf("reported as drained at poll %d", f.polls)
	}
}

func TestDrainWaitsWhileProgressIsUnknown(t *testing.T) {
	t.Parallel()
	f, s := threeNodes(t)
	n := f.find(2)
	n.LeadersLeft, n.LeadersMost = 5, 5
	f.change = func(f *fakeAdmin) {
		switch f.polls {
		case 3: // the driver has moved, but the cluster status looks fine
			n.LeadersLeft, n.LeadersMost, n.Unknown = 0, 0, true
			n.Stuck = []string{"not all nodes have told the new driver"}
		case 6:
			n.LeadersLeft, n.LeadersMost, n.Unknown, n.Stuck = 4, 4, false, nil
		case 8:
			n.LeadersLeft = 0
		}
	}
	s.want(cli.ExitOK, "", "nodes", "drain", "n2", "--interval", "1ms")
	if f.polls != 8 {
		t.Errorf("reported as drained at poll %d", f.polls)
	}
	n.Unknown = true
	out := s.want(cli.ExitOK, "", "nodes", "ls")
	if !strings.Contains(out, "n2 draining: remaining work not known yet\n") {
		t.Errorf("nodes ls:\n%s", out)
	}
	out = s.want(cli.ExitOK, "", "nodes", "ls", "-o", "json")
	if !strings.Contains(out, `"unknown":true`) {
		t.Errorf("nodes ls -o json:\n%s", out)
	}
	n.Stuck = []string{"not all nodes have told the new driver"}
	code, _, errOut := s.run("", "nodes", "drain", "n2", "--interval", "1ms",
		"--stuck-after", "5ms")
	if code != cli.ExitError || !strings.Contains(errOut,
		"n2 is stuck with remaining work not known yet: not all nodes have told") {
		t.Errorf("exit %d: %s", code, errOut)
	}
}

func TestNodesUsageErrors(t *testing.T) {
	t.Parallel()
	s := &shell{t, "127.0.0.1:1"}
	for _, line := range []string{
		"nodes drain", "nodes drain x", "nodes drain n0", "nodes drain n1 1", "nodes drain -1",
		"nodes decommission", "nodes undrain", "nodes undrain r1", "nodes ls n1",
		"nodes drain n1 --interval 0s", "nodes drain n1 --stuck-after -1s",
		"nodes drain 18446744073709551616", "nodes dran n1",
	} {
		if code, out, errOut := s.run("", strings.Fields(line)...); code != cli.ExitUsage || out != "" ||
			strings.Count(errOut, "\n") != 1 {
			t.Errorf("%s: exit %d, %q: %s", line, code, out, errOut)
		}
	}
}

func TestNodesAndStatusShowMembershipAndLoad(t *testing.T) {
	t.Parallel()
	f, s := threeNodes(t)
	f.paused = "ann@desk: switch s7 is replaced"
	for i, n := range f.nodes {
		n.Status.Node.Locality = []string{"region=eu", "zone=" + string(rune('a'+i))}
		n.Status.ReplicaBytes, n.Status.CpuMicrosPerSecond = 12<<30, 420_000
		n.Status.WriteBytesPerSecond, n.Status.ReadBytesPerSecond = 3<<20, 1<<20
		n.Status.DiskBytes, n.Status.DiskFreeBytes, n.Status.Version = 1<<40, 1<<39, "v0.4.0"
	}
	f.nodes[1].Status.Standing = decommissioning
	f.nodes[1].ReplicasLeft, f.nodes[1].ReplicasMost = 12, 100
	f.nodes[1].BytesLeft, f.nodes[1].SecondsLeft = 3<<20, 75
	f.nodes[1].Stuck = []string{"r7 has lost a copy elsewhere: that is repaired first"}
	gone := progress(4, left)
	gone.Status.Live, gone.Status.Replicas, gone.Status.Leaders = false, 0, 0
	f.nodes = append(f.nodes, gone)
	golden(t, "nodes_ls", s.want(cli.ExitOK, "", "nodes", "ls"))
	golden(t, "nodes_ls.json", s.want(cli.ExitOK, "", "nodes", "ls", "-o", "json"))
	golden(t, "status", s.want(cli.ExitOK, "", "status"))
	// A decommissioned node does not count as missing.
	if out := s.want(cli.ExitOK, "", "health"); !strings.HasPrefix(out, "healthy  3 of 3 nodes live") {
		t.Errorf("health: %s", out)
	}
	// The cluster is also healthy if the decommissioned node is still in the endpoint list.
	for i, n := range f.nodes {
		n.Status.Node.Address = fmt.Sprintf("10.0.0.%d:7001", i+1)
	}
	s.endpoints += ",127.0.0.1:1,127.0.0.1:2,127.0.0.1:3"
	s.want(cli.ExitOK, "", "health")
	s.endpoints += ",127.0.0.1:4"
	s.want(cli.ExitUnhealthy, "", "health")
}

// The advice from flotilla status must include only commands that the cluster would accept.
func TestStatusAdvisesOnlyAcceptedCommands(t *testing.T) {
	t.Parallel()
	f, s := threeNodes(t)
	silent := func(i int) *adminpb.NodeStatus {
		n := f.nodes[i].Status
		n.Live, n.SilentSeconds = false, 42
		n.Node.Address = fmt.Sprintf("10.0.0.%d:7001", i+1)
		return n
	}
	for _, c := range []struct {
		name string
		edit func()
		want string
	}{
		{"no spare node", func() { silent(0) },
			"start n1 (10.0.0.1:7001); if n1 is permanently lost: start a new node with --join\n"},
		{"node can be decommissioned", func() { f.mayLeave = []uint64{1} },
			"start n1 (10.0.0.1:7001); if permanently lost: flotilla nodes decommission n1\n"},
		{"one of two can be decommissioned", func() { silent(1) }, "start n1 (10.0.0.1:7001), start n2 (10.0.0.2:7001); if permanently lost: flotilla nodes decommission n1; if n2 is permanently lost: start a new"},
		{"partitioned but running", func() { silent(0).CutOff, silent(1).Live = true, true },
			"allow TCP and UDP between n1 (10.0.0.1:7001) and all other nodes\n"},
		{"no report yet", func() { n := silent(0); n.CutOff, n.Unheard = false, true },
			"start n1 (10.0.0.1:7001) if it is not running\n"},
		{"recovering without intervention", func() {
			silent(0).ComingBack, silent(1).Live, silent(2).Live = true, false, true
			f.nodes[0].Status.Unheard = false
		}, "start n2 (10.0.0.2:7001); if n2 is permanently lost"},
		{"a full disk", func() {
			n := silent(0)
			silent(1).Live, n.ComingBack = true, false
			n.Unheard, n.ReadOnly, n.DiskStalled = false, true, true
		},
			"free up disk space on n1 (10.0.0.1:7001)\n"},
		{"unresponsive with a full disk", func() { silent(0).DiskStalled = false },
			"free up disk space on n1 (10.0.0.1:7001) and start the node if it is not running\n"},
		{"nearly full", func() { silent(0).Live = true },
			"free up disk space on n1 (10.0.0.1:7001)\n"},
	} {
		c.edit()
		if out := s.want(cli.ExitOK, "", "status"); !strings.Contains(out, "next      "+c.want) {
			t.Errorf("%s:\n%s", c.name, out)
		}
	}
}

// Without a quorum, no node can join and the other nodes' downtime is unknown.
func TestStatusWithoutQuorumAdvisesRestart(t *testing.T) {
	t.Parallel()
	f, s := threeNodes(t)
	f.alone = true
	for i, n := range f.nodes {
		n.Status.Live, n.Status.Node.Address = i == 2, fmt.Sprintf("10.0.0.%d:7001", i+1)
	}
	out := s.want(cli.ExitOK, "", "status")
	if !strings.Contains(out, "next      start n1 (10.0.0.1:7001), start n2 (10.0.0.2:7001)\n") ||
		!strings.Contains(out, "not answering") {
		t.Errorf("status:\n%s", out)
	}
}

// The cluster is not healthy until a new placement driver has received a report from every node.
func TestHealthWaitsForAllNodeReports(t *testing.T) {
	t.Parallel()
	f, s := threeNodes(t)
	s.want(cli.ExitOK, "", "health")
	f.collecting = true
	if _, _, errOut := s.run("", "health"); !strings.Contains(errOut, "is still collecting node reports") {
		t.Errorf("health: %s", errOut)
	}
	s.want(cli.ExitUnhealthy, "", "health")
	n := f.nodes[2].Status
	f.collecting, n.Live, n.Unheard = false, false, true
	if _, _, errOut := s.run("", "health"); !strings.Contains(errOut, "2 of 3 nodes live (n3 not heard yet)") {
		t.Errorf("health: %s", errOut)
	}
	s.want(cli.ExitUnhealthy, "", "health")
}

func TestNodesLsFailsWithoutDriver(t *testing.T) {
	t.Parallel()
	f, s := threeNodes(t)
	f.alone, f.nodes = true, f.nodes[:1]
	code, out, errOut := s.run("", "nodes", "ls")
	if code != cli.ExitUnavailable || !strings.Contains(out, "n1 ") || !strings.Contains(errOut,
		"only the responding node, n1, is known: placement does not answer: n2 is away") {
		t.Errorf("exit %d: %s%s", code, out, errOut)
	}
}

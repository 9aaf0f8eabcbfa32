package admin

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/nodelease"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/server/members"
	"github.com/flotilla-kv/flotilla/store"
)

// statusOf returns a driver status with live nodes 1 to count.
func statusOf(count uint64) *adminpb.StatusReply {
	r := &adminpb.StatusReply{Tolerates: 1}
	for id := range count {
		r.Nodes = append(r.Nodes, &adminpb.NodeStatus{
			Node: &metapb.NodeDescriptor{
				NodeId: id + 1, Address: fmt.Sprintf("10.0.0.%d:7001", id+1),
			},
			Live: true, UptimeSeconds: 60, AwakeSeconds: 60,
		})
	}
	return r
}

func TestANodeWhoseSupportLapsedIsNotLive(t *testing.T) {
	t.Parallel()
	met := nodelease.Status{Node: 2, Wanted: 4, Grants: 7, SupportEpoch: 9,
		SupportLeft: -time.Millisecond}
	for _, c := range []struct {
		name string
		edit func(*nodelease.Status)
		live bool
	}{
		{"lapsed both ways", func(*nodelease.Status) {}, false},
		{"support only requested", func(s *nodelease.Status) { s.Grants, s.Granted = 0, 1 }, false},
		{"supports this node", func(s *nodelease.Status) { s.SupportLeft = 1 }, true},
		{"is supported by this node", func(s *nodelease.Status) { s.PromiseEpoch = 3 }, true},
		{"shares no range with this node", func(s *nodelease.Status) { s.Wanted = 0 }, true},
		{"never in contact: datagrams may be blocked", func(s *nodelease.Status) { s.Grants = 0 }, true},
	} {
		pair, reply := met, statusOf(3)
		c.edit(&pair)
		well := nodelease.Status{Node: 3, Wanted: 4, Grants: 7, SupportLeft: 1}
		correctLive(reply, 1, []nodelease.Status{pair, well})
		nodes := reply.GetNodes()
		if nodes[1].GetLive() != c.live || !nodes[0].GetLive() || !nodes[2].GetLive() {
			t.Errorf("%s: %v", c.name, nodes)
		}
		if c.live != (len(reply.GetProblems()) == 0) || c.live != (reply.GetTolerates() == 1) {
			t.Errorf("%s: %v", c.name, reply)
		}
		// Correcting the same reply twice must not list the problem twice.
		correctLive(reply, 1, []nodelease.Status{pair})
		if !c.live && (len(reply.GetProblems()) != 1 || reply.GetTolerates() != 0 ||
			reply.GetProblems()[0] != "n2 (10.0.0.2:7001) does not answer n1: support between them has lapsed") {
			t.Errorf("%s: %v", c.name, reply)
		}
	}
}

// Just after a start or a pause, some nodes have not reconnected yet.
func TestAResumingNodeIsNotReportedAsCutOff(t *testing.T) {
	t.Parallel()
	const long = 600
	for _, c := range []struct {
		name          string
		uptime, awake float64
		by, back      ids.NodeID
		unheard       bool
		want          string // expected problem text after the node's name
	}{
		{"started", 1, 1, 3, 0, false, "is coming back: it has just started or resumed after a pause"},
		{"resumed after a pause", long, 1, 3, 0, false,
			"is coming back: it has just started or resumed after a pause"},
		{"another node restarted", long, long, 3, 1, false,
			"is running, but not all nodes have heard from it yet: n1 has only just come back"},
		{"the placement driver has moved", long, long, 3, 0, true,
			"is running, but has not reported yet: the placement driver has just moved to another node"},
		{"persistent", long, long, 3, 0, false,
			"is running and answers n3, but not all other nodes: is the network between them cut?"},
		{"persistent, queried directly", long, long, 2, 0, false,
			"is running but cannot reach all other nodes: is the network between them cut?"},
	} {
		reply, own := statusOf(3), statusOf(2)
		s := reply.Nodes[1]
		s.Live, s.Unheard = false, c.unheard
		own.Nodes = own.Nodes[1:]
		own.Nodes[0].UptimeSeconds, own.Nodes[0].AwakeSeconds = c.uptime, c.awake
		markPartlyReachable(reply, s, own, c.by, c.back)
		cut := strings.HasSuffix(c.want, "cut?")
		if got := strings.Join(reply.GetProblems(), "|"); got != "n2 (10.0.0.2:7001) "+c.want ||
			s.GetCutOff() != cut || s.GetComingBack() == cut || s.GetLive() {
			t.Errorf("%s: %q, %v", c.name, got, s)
		}
	}
	// The explanation replaces the problems that report the node as silent.
	reply := statusOf(3)
	s := reply.Nodes[1]
	addProblem(reply, finding.Down, 2, "n2 silent for 20s")
	addProblem(reply, finding.Down, 3, "n3 silent for 9s")
	addProblem(reply, finding.Down, 2, lapsedText(s, 1))
	if !markResuming(reply, s, statusOf(1), 1) || len(reply.GetProblems()) != 2 {
		t.Errorf("problems %q", reply.GetProblems())
	}
}

// A completely full disk is reported as one problem, without its symptoms.
func TestFullDiskIsReportedAsOneProblem(t *testing.T) {
	t.Parallel()
	own := statusOf(1)
	own.Nodes[0].ReadOnly, own.Nodes[0].DiskStalled = true, true
	addProblem(own, finding.DiskFull, 0, ProblemDiskFull)
	reply := statusOf(2)
	markNotLive(reply, reply.Nodes[0], finding.Down, lapsedText(reply.Nodes[0], 2))
	mergeLocalStatus(reply, reply.Nodes[0], own)
	markPartlyReachable(reply, reply.Nodes[0], own, 2, 0)
	const want = "n1 writes nothing, its disk is full: free space there, no restart is needed"
	if got := strings.Join(reply.GetProblems(), "|"); got != want {
		t.Errorf("problems %q", got)
	}
	if s := reply.Nodes[0]; !s.GetReadOnly() || !s.GetDiskStalled() || s.GetCutOff() {
		t.Errorf("node status: %v", s)
	}
}

func TestSetLeaderlessReplacesTheProblems(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		known, count uint64
		want         string
	}{
		{2, 2, "n3 silent for 4 s|r5 has no leader|r6 has no leader"},
		{2, 0, "n3 silent for 4 s"},
		{2, 1, "n3 silent for 4 s|1 range has no leader"},
		{0, 7, "n3 silent for 4 s|7 ranges have no leader"},
	} {
		r := &adminpb.StatusReply{Leaderless: c.known}
		addProblem(r, finding.Down, 3, "n3 silent for 4 s")
		if c.known > 0 {
			addProblem(r, finding.Leaderless, 0, "r5 has no leader")
			addProblem(r, finding.Leaderless, 0, "r6 has no leader")
		}
		setLeaderless(r, c.count)
		if got := strings.Join(r.GetProblems(), "|"); got != c.want || r.GetLeaderless() != c.count {
			t.Errorf("%d instead of %d: %q", c.count, c.known, got)
		}
	}
}

// Only a node's local status shows immediately that it is starting, or that its disk is full or
// stalled.
func TestLocalProblemsBecomeClusterProblems(t *testing.T) {
	t.Parallel()
	own := statusOf(1)
	own.Nodes[0].ReadOnly, own.Nodes[0].DiskStalled, own.Nodes[0].Leaders = true, true, 4
	addProblem(own, finding.Transition, 0, ProblemStarting)
	reply := statusOf(2)
	for range 2 { // no duplicates
		if led := mergeLocalStatus(reply, reply.Nodes[0], own); led != 4 {
			t.Errorf("leads %d ranges", led)
		}
	}
	const want = "n1 cannot write: its disk is stalled|" +
		"n1 takes no new data: its disk is nearly full|n1 is starting"
	if got := strings.Join(reply.GetProblems(), "|"); got != want {
		t.Errorf("problems %q", got)
	}
}

// A node with a rolled-back disk appears unresponsive because its peers reject it, and the status
// must say so. A process that runs on a copy of a live node's disk is rejected too, but is not
// reported as a problem.
func TestARefusedStoreIsReported(t *testing.T) {
	t.Parallel()
	n := &Service{self: 1, cfg: Config{Refusals: &members.Refusals{}}}
	now := time.Now()
	n.cfg.Refusals.Record(2, store.ErrCopiedStore, now)
	reply := statusOf(3)
	if n.explainRefused(reply); len(reply.GetProblems()) > 0 {
		t.Errorf("n2 is live: %q", reply.GetProblems())
	}
	reply.Nodes[1].Live, reply.Nodes[2].Live = false, false
	n.explainRefused(reply)
	if got := reply.GetProblems(); len(got) != 1 ||
		!strings.HasPrefix(got[0], "n2 (10.0.0.2:7001) is refused by n1: ") {
		t.Errorf("problems %q", got)
	}
	if n.cfg.Refusals.Recent(2, now.Add(16*time.Second)).Reason != "" {
		t.Error("an old refusal is still reported")
	}
}

// A step that waits for a hung node must leave time for the remaining steps and for the reply.
func TestStepsFitIntoTheCallersDeadline(t *testing.T) {
	t.Parallel()
	if got := share(context.Background(), time.Second, 4); got != time.Second {
		t.Errorf("without a deadline: %v", got)
	}
	for _, limit := range []time.Duration{0, 100 * time.Millisecond, time.Second, time.Hour} {
		ctx, cancel := context.WithTimeout(t.Context(), limit)
		if got := share(ctx, time.Second, 4); got < 0 || got > limit/4 || got > time.Second {
			t.Errorf("step timeout %v with a deadline of %v", got, limit)
		}
		cancel()
	}
}

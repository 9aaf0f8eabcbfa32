package placement

import (
	"slices"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// A new driver gives nodes a grace period, but Status must not report them as live during it.
func TestUnreportedNodeIsNotLive(t *testing.T) {
	t.Parallel()
	w := grown(t, 1, 12, 3)
	if s := w.status(); len(s.GetProblems()) > 0 || s.GetTolerates() != 1 {
		t.Fatalf("before: %v", s)
	}
	w.node(2).up = false
	next := ids.NodeID(1)
	if w.driver == next {
		next = 3
	}
	w.moveDriver(next)
	unheard := false
	for range 2 * time.Minute / tick {
		w.run(tick)
		s := w.status()
		i := slices.IndexFunc(s.GetNodes(), func(n *adminpb.NodeStatus) bool {
			return n.GetNode().GetNodeId() == 2
		})
		if i < 0 {
			if len(s.GetProblems()) == 0 {
				t.Fatalf("no problem reported before the registry was read: %v", s)
			}
			continue
		}
		n := s.GetNodes()[i]
		unheard = unheard || n.GetUnheard()
		if n.GetLive() || len(s.GetProblems()) == 0 || s.GetTolerates() > 0 {
			t.Fatalf("n2 is down: %v", s)
		}
	}
	if !unheard {
		t.Error("status does not say that n2 has not reported yet")
	}
	w.node(2).up = true
	w.runUntil(time.Minute, "healthy again", func() bool {
		s := w.status()
		return len(s.GetProblems()) == 0 && s.GetTolerates() == 1 && !s.GetCollecting()
	})
}

func TestAJoiningNodeIsDownOnlyIfItNeverReports(t *testing.T) {
	t.Parallel()
	w := grown(t, 1, 12, 3)
	w.join().up = false
	down := func() bool {
		return slices.ContainsFunc(finding.Entries(w.status()), func(e finding.Entry) bool {
			return e.Kind == finding.Down
		})
	}
	s := w.status()
	if n := s.GetNodes()[3]; down() || n.GetLive() || n.GetUnheard() || !n.GetComingBack() {
		t.Errorf("just after the join: %v", s)
	}
	w.runUntil(time.Minute, "n4 is reported as down", down)
	if n := w.status().GetNodes()[3]; n.GetComingBack() {
		t.Errorf("n4 has never reported: %v", n)
	}
}

// MayLeave lists exactly the nodes whose decommission would be accepted.
func TestStatusNamesTheSilentNodesThatMayLeave(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		nodes int
		down  []ids.NodeID
		want  []uint64
	}{
		{3, []ids.NodeID{2}, nil}, // the rule needs three replicas
		{4, []ids.NodeID{2}, []uint64{2}},
		{5, []ids.NodeID{2, 3}, []uint64{2, 3}},
		{4, nil, nil},
	} {
		w := grown(t, 1, 12, c.nodes)
		w.run(time.Minute)
		if slices.Contains(c.down, w.driver) {
			w.moveDriver(1)
			w.run(time.Minute)
		}
		for _, id := range c.down {
			w.node(id).up = false
		}
		w.run(5 * time.Second)
		got := w.status().GetMayLeave()
		if !slices.Equal(got, c.want) {
			t.Errorf("%d nodes, %v down: %v may leave, want %v", c.nodes, c.down, got, c.want)
		}
		d := w.node(w.driver).d
		var all []ids.NodeID
		for _, id := range got {
			all = append(all, ids.NodeID(id))
		}
		for _, id := range c.down {
			if !slices.Contains(all, id) {
				if _, err := d.toChange([]ids.NodeID{id}, memberDecommissioning); err == nil {
					t.Errorf("%d nodes: %v could leave", c.nodes, id)
				}
			}
		}
		if _, err := d.toChange(all, memberDecommissioning); err != nil {
			t.Errorf("%d nodes: %v may not leave: %v", c.nodes, all, err)
		}
	}
}

func TestAReplicaThatIsBehindIsNoProtection(t *testing.T) {
	t.Parallel()
	w := grown(t, 1, 12, 3)
	w.run(time.Minute)
	c := w.node(w.driver).d.cluster
	r := c.dir.last()
	slow := r.desc.ReplicaOn(uint64(without(r.votersOf(), r.leader)[0]))
	report := func(behind ...*metapb.ReplicaLag) *adminpb.StatusReply {
		c.applyReport(r.leader, &metapb.RangeFact{Descriptor_: r.desc, Term: uint64(r.term), Behind: behind})
		w.run(time.Second)
		return w.status()
	}
	for left := int64(20); left > 0; left-- {
		s := report(&metapb.ReplicaLag{ReplicaId: slow.GetReplicaId(), Bytes: left << 20})
		if m := s.GetMovements(); s.GetTolerates() != 0 || len(m) != 1 ||
			m[0].BytesLeft != uint64(left<<20) || !slices.Equal(m[0].Nodes, []uint64{slow.GetNodeId()}) ||
			left < 10 && (m[0].BytesPerSecond < 900<<10 || m[0].BytesPerSecond > 1100<<10) {
			t.Fatalf("%d MiB behind: tolerates %d, %v", left, s.GetTolerates(), m)
		}
	}
	if s := report(); s.GetTolerates() != 1 || len(s.GetMovements()) > 0 {
		t.Errorf("after the catch-up: %v", s)
	}
}

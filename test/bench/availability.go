package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"syscall"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/loadtest"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/testcluster"
)

const (
	healthTimeout = 100 * time.Second
	probedRanges  = 1000
)

// startProbes starts probing all ranges, 16 of them every 10 ms, and returns once the fault-free
// baseline has been measured.
func (s *store) startProbes(flags ...string) *job {
	j := s.start(append([]string{
		"probe", "--read-rate=1000", fmt.Sprint("--write-rate=", s.b.rate),
		"--dense=16", "--warmup=1s", "--calm=1s",
	}, flags...)...)
	j.skipTo("ready")
	return j
}

// finishProbes adds the probe results to a series, under names like "fault dense read gap".
func (j *job) finishProbes(into series) {
	for j.next() == "probe" {
		var v loadtest.ProbeView
		j.decode(&v)
		name := v.Phase + " " + v.Of + " " + v.Operation
		into.add(name+" gap", v.GapWorst)
		into.add(name+" wait", v.WaitWorst)
	}
	var total loadtest.ProbeTotal
	j.decode(&total)
	into.add("operations", float64(total.Count))
	into.add(failures, float64(total.Errors))
	j.wait()
}

func failover(b *bench) {
	ranges := cmp.Or(b.ranges, probedRanges)
	s := b.startSplit(b.bin, ranges)
	t := b.table(fmt.Sprintf("%s ranges; ms, median / worst of %d runs.", count(ranges), b.runs),
		"fault", "dense read", "dense write", "any read", "dense read, no fault", "errors")
	for _, fault := range []struct {
		name   string
		signal syscall.Signal
	}{{"SIGKILL", syscall.SIGKILL}, {"SIGSTOP", syscall.SIGSTOP}} {
		m := series{}
		for run := range b.runs {
			s.AwaitHealthy(healthTimeout)
			s.start("spread").wait()
			victim := s.Nodes[(run+1)%clusterSize]
			probes := s.startProbes("--victim", fmt.Sprint(victim.ID), "--duration", b.duration.String())
			profiled := s.profile(fault.name, 0, b.duration)
			victim.Signal(fault.signal)
			b.sleep(b.duration)
			victim.Signal(syscall.SIGCONT)
			probes.finishProbes(m)
			profiled()
			if len(m["fault victim read wait"]) <= run {
				b.Fatalf("node %d led no range; use more -ranges", victim.ID)
			}
			if fault.signal == syscall.SIGKILL {
				victim.Kill()
				victim.Start()
			}
		}
		t.row(fault.name, m.medianAndWorst("fault dense read gap"), m.medianAndWorst("fault dense update gap"),
			m.medianAndWorst("fault victim read wait"), m.medianAndWorst("calm dense read gap"), m.sum(failures))
	}
}

func rolling(b *bench) {
	ranges := cmp.Or(b.ranges, probedRanges)
	s, m := b.startSplit(b.bin, ranges), series{}
	probes, start := s.startProbes("--duration=1h"), time.Now()
	for i := range b.runs * clusterSize {
		n := s.Nodes[i%clusterSize]
		b.must(n.Stop())
		n.Start()
		profiled := s.profile("after a restart", 0, time.Second)
		s.AwaitHealthy(healthTimeout)
		profiled()
	}
	took := time.Since(start)
	probes.interrupt()
	probes.finishProbes(m)
	b.table(count(ranges)+" ranges; longest time without a success, in ms.",
		"node restarts", "seconds", "operations", "errors", "dense read", "dense write", "dense read, no restart",
	).row(count(b.runs*clusterSize), number(took.Seconds()), m.sum("operations"), m.sum(failures),
		m.median("fault dense read gap"), m.median("fault dense update gap"), m.median("calm dense read gap"))
}

// awaitRollout waits until each node has checked all of its replicas, as it does once after a
// start.
func (s *store) awaitRollout() {
	for _, n := range s.Nodes {
		for passed := false; !passed; s.b.sleep(time.Second) {
			resp, err := http.Get("http://" + n.HTTP + "/readyz?rollout")
			s.b.must(err)
			s.b.must(resp.Body.Close())
			passed = resp.StatusCode == http.StatusOK
		}
	}
}

func manyRanges(b *bench) {
	ranges, window := cmp.Or(b.ranges, 10_000), 2*b.duration
	if ranges > 10_000 {
		// Go collects garbage at least this often, which dominates the cost of a large idle heap.
		window = max(window, 2*time.Minute)
	}
	s := b.startFlotilla(b.bin, "flotilla", fixedRanges()...)
	idle := b.table(fmt.Sprintf("Three idle nodes together, over %v.", window),
		"ranges", "% of one core", "resident MB", "Raft groups not quiescent")
	restarts := b.table(fmt.Sprintf("Seconds from the restart until %s ranges have answered a read.", count(ranges)),
		"restart", "first range", "half", "all")
	measureIdle := func(ranges int, pause time.Duration) {
		b.sleep(pause)
		defer s.profile("idle", 0, window)()
		before, _ := s.Usage()
		b.sleep(window)
		after, memory := s.Usage()
		awake := s.counter("flotilla_raft_groups_awake")
		idle.row(count(ranges), number(100*(after-before).Seconds()/window.Seconds()),
			number(float64(memory)/1e6), count(int(awake)))
	}
	restart := func(name string, nodes ...*testcluster.Node) {
		for _, n := range nodes {
			n.Kill()
		}
		for _, n := range nodes {
			n.Start()
		}
		defer s.profile(name, time.Second/2, b.duration)()
		var r struct {
			First float64 `json:"first_s"`
			Half  float64 `json:"half_s"`
			All   float64 `json:"all_s"`
		}
		s.start("reach", "--ranges", fmt.Sprint(ranges), "--wait=2h").finish("reach", &r)
		restarts.row(name, number(r.First), number(r.Half), number(r.All))
	}
	measureIdle(1, b.duration)
	s.start("presplit", "--ranges", fmt.Sprint(ranges), "--wait=2h").wait()
	// The restart also discards the garbage that the splits left in memory.
	restart("all nodes, after SIGKILL", s.Nodes...)
	s.awaitRollout() // with many ranges, this takes longer than healthTimeout
	s.AwaitHealthy(healthTimeout)
	s.start("spread").wait()
	measureIdle(ranges, 4*b.duration)
	restart("one node, after SIGKILL", s.Nodes[1])
}

func growth(b *bench) {
	const rate, deadAfter = "1000", "6s"
	ranges, flags := cmp.Or(b.ranges, 24), append(fixedRanges(), "--dead-after", deadAfter)
	s := b.startSplit(b.bin, ranges, flags...)
	s.prepare("ycsb-b")
	admin := s.Open()
	t := b.table(fmt.Sprintf("%s in %d ranges, ycsb-b at %s ops/s, `--dead-after %s`; one run.", b.dataset(), ranges, rate, deadAfter),
		"phase", "seconds", "replicas per node", "leaders per node", "p50 ms", "p99 ms", "max ms", "errors")
	phase := func(name string, nodes int, change func()) {
		load := s.start("run", "ycsb-b", "--rate", rate, "--duration=1h")
		load.skipTo("second")
		defer s.profile(name, 0, b.duration)()
		start := time.Now()
		change()
		p := b.awaitBalance(admin, nodes, ranges)
		load.interrupt()
		var r loadtest.Result
		load.finish("result", &r)
		t.row(name, number(p.since.Sub(start).Seconds()), join(p.replicas, ", "), join(p.leaders, ", "),
			number(r.Total.P50), number(r.Total.P99), number(r.Total.Max),
			count(int(r.Total.Errors-r.Total.ErrorKinds["interrupted"])))
	}
	phase("no change", 3, func() { b.sleep(b.duration) })
	phase("add two nodes", 5, func() {
		for range 2 {
			n := s.Add(flags...)
			b.Cleanup(n.Kill) // kill the node before its directory is removed
			n.Start()
			n.AwaitJoined()
		}
	})
	phase("decommission one", 4, func() {
		if r := s.Flotilla("nodes", "decommission", "2"); r.Code != 0 {
			b.Fatalf("decommission: %s", r.Stderr)
		}
	})
	phase("kill one", 3, s.Nodes[2].Kill)
}

// placement describes the live, active nodes.
type placement struct {
	replicas, leaders []int
	operators         uint64    // number of running operators
	since             time.Time // when it became balanced
}

// awaitBalance waits until the given number of nodes hold all replicas, each node has at least
// half its share of replicas and leaders, and no operator has run for three seconds.
func (b *bench) awaitBalance(c *client.Client, nodes, ranges int) placement {
	const quietPeriod, pollInterval = 3 * time.Second, 250 * time.Millisecond
	const limit = 15 * time.Minute
	start := time.Now()
	want := clusterSize * (ranges + 1) // including the system range
	for since := time.Now(); ; b.sleep(pollInterval) {
		p, err := readPlacement(b.ctx, c) // fails during a placement driver failover
		total := 0
		for _, n := range p.replicas {
			total += n
		}
		if err != nil || p.operators > 0 || len(p.replicas) != nodes || total != want ||
			slices.Min(p.replicas) < want/nodes/2 || slices.Min(p.leaders) < ranges/nodes/2 {
			if since = time.Now(); since.Sub(start) > limit {
				b.Fatalf("not balanced after %v: replicas %v, leaders %v, %d operators (%v)",
					limit, p.replicas, p.leaders, p.operators, err)
			}
		} else if time.Since(since) >= quietPeriod {
			p.since = since
			return p
		}
	}
}

// listRanges returns the ranges of user keys, as their leaders last reported them.
func listRanges(ctx context.Context, c *client.Client) (all []*adminpb.RangeInfo, err error) {
	request := &adminpb.ListRangesRequest{Start: []byte{kv.UserPrefix}, End: []byte{kv.EndPrefix}}
	for err == nil && bytes.Compare(request.Start, request.End) < 0 {
		err = c.Admin(ctx, func(ctx context.Context, a adminpb.AdminClient) error {
			reply, err := a.ListRanges(ctx, request)
			page := reply.GetRanges()
			if len(page) == 0 {
				return cmp.Or(err, errors.New("the list of ranges is incomplete"))
			}
			all, request.Start = append(all, page...), page[len(page)-1].GetDescriptor_().GetEnd()
			return nil
		})
	}
	return all, err
}

func readPlacement(ctx context.Context, c *client.Client) (p placement, err error) {
	err = c.Admin(ctx, func(ctx context.Context, a adminpb.AdminClient) error {
		nodes, err := a.Nodes(ctx, &adminpb.NodesRequest{})
		if err != nil {
			return err
		}
		operators, err := a.Operators(ctx, &adminpb.OperatorsRequest{Limit: 1})
		p = placement{operators: operators.GetTotal()}
		for _, n := range nodes.GetNodes() {
			if s := n.GetStatus(); s.GetLive() && s.GetStanding().String() == "NODE_STANDING_ACTIVE" {
				p.replicas = append(p.replicas, int(s.GetReplicas()))
				p.leaders = append(p.leaders, int(s.GetLeaders()))
			}
		}
		return err
	})
	return p, err
}

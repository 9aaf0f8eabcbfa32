package sim

import (
	"flag"
	"fmt"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

var (
	grownNodes  = flag.Int("growth.nodes", 80, "nodes of TestGrowth, after it has grown")
	grownFactor = flag.Int("growth.factor", 10, "by how much TestGrowth's cluster grows")
	grownRanges = flag.Int("growth.ranges", 1600, "ranges of TestGrowth")
	grownSplits = flag.Int("growth.splits", 0, "how often TestGrowth's ranges double after the nodes were added")
	grownPeers  = flag.Int("growth.peers", defaults.MaxPeers, "peer limit of TestGrowth; 0 for none")
)

// settle runs until no command has been sent for a minute. It returns when the last one was.
func (w *World) settle(t *testing.T) time.Duration {
	t.Helper()
	began, last := w.now, w.now
	for orders := w.counters.orders; w.now-last < w.cfg.DeadAfter+time.Minute; w.Run(time.Second) {
		if w.counters.orders != orders {
			orders, last = w.counters.orders, w.now
		}
		if w.now-began > 48*time.Hour || len(w.violations) > 0 {
			t.Fatalf("the cluster does not settle: %v", w.violationError())
		}
	}
	return last - began
}

// imbalance returns the largest deviations of a node's bytes and leaders from their share.
func (w *World) imbalance() (bytes, leaders float64) {
	for id, s := range w.shares() { // order-free: maxima
		n := w.node(id)
		bytes = max(bytes, math.Abs(float64(n.bytes)/s.bytes-1))
		leaders = max(leaders, math.Abs(float64(len(n.leads))/s.leaders-1))
	}
	return bytes, leaders
}

// A cluster with randomly placed ranges grows tenfold, loses nodes and a zone, and shrinks. After
// each change it settles with few peers, balanced. The log has the figures of docs/reference/scale.md.
func TestGrowth(t *testing.T) {
	t.Parallel()
	const zones = 4
	zoned := func(i int) NodeSpec { return NodeSpec{Zone: fmt.Sprint(i % zones), Disk: 4096 * gib} }
	cfg := Config{
		Seed: 1, Ranges: *grownRanges >> *grownSplits, RangeBytes: 32 * mib, DeadAfter: time.Minute,
		MaxPeers: *grownPeers, Shuffled: true, Untraced: true,
	}
	for i := range *grownNodes / *grownFactor {
		cfg.Nodes = append(cfg.Nodes, zoned(i))
	}
	w, err := New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	after := func(change string) {
		t.Helper()
		moves := w.counters.moves
		took := w.settle(t)
		l := w.layout()
		loss, quorum := l.risks()
		bytes, leaders := w.imbalance()
		t.Logf("%s: %d nodes settled after %v and %d moves, with %d peers, %d replica sets, bytes within %.1f%% and leaders within %.1f%%; three failures lose a range with chance %.2g, and a quorum with %.2g",
			change, l.nodes, took, w.counters.moves-moves,
			l.peers, l.sets, 100*bytes, 100*leaders, loss, quorum)
		// The balance is within 5%, or one range if that is more.
		slack := max(0.05, float64(l.nodes)/float64(3*(len(w.ranges)-1)))
		if cfg.MaxPeers > 0 && l.peers > cfg.MaxPeers || bytes > slack*1.01 || w.underReplicated() {
			t.Errorf("%s: the cluster has not converged: %v", change, w.driving().Status(w.now).GetProblems())
		}
	}
	for i := len(w.nodes); i < *grownNodes; i++ {
		if _, err := w.add(zoned(i)); err != nil {
			t.Fatal(err)
		}
	}
	after("growth")
	if *grownSplits > 0 { // this reaches a large size with far fewer moves
		for range *grownSplits {
			w.doubleRanges(t)
		}
		after("splits")
	}

	w.kill(w.nodes[len(w.nodes)/2])
	t.Logf("the replicas of a dead node were replaced in %v", w.repair())
	w.kill(w.nodes[len(w.nodes)/2+1])
	after("two dead nodes")

	var leaving []ids.NodeID
	for _, n := range w.nodes[len(w.nodes)-zones:] {
		leaving, w.membership[n.id] = append(leaving, n.id), metapb.NodeStanding_NODE_STANDING_DECOMMISSIONING
	}
	w.driving().SetStanding(leaving, metapb.NodeStanding_NODE_STANDING_DECOMMISSIONING,
		func(_ []*adminpb.NodeProgress, refused error) { err = refused })
	if err != nil {
		t.Fatal(err)
	}
	after("decommissioning")

	for _, n := range w.nodes {
		if n.spec.Zone == "0" { // it has the driver
			w.kill(n)
		}
	}
	t.Logf("the replicas of a lost zone were replaced in %v", w.repair())
	after("a lost zone")
}

// repair returns how long it takes to replace the replicas of nodes that were just killed, from
// when they are declared dead. It gives up after a day.
func (w *World) repair() time.Duration {
	w.Run(w.cfg.DeadAfter)
	began := w.now
	for w.underReplicated() && w.now-began < 24*time.Hour {
		w.Run(time.Second)
	}
	return w.now - began
}

// doubleRanges lets each range grow to twice its size, and splits it.
func (w *World) doubleRanges(t *testing.T) {
	for _, r := range w.byStart.Values() {
		w.grow(r, r.bytes)
		if err := w.split(r, nil); err != nil {
			t.Fatal(err)
		}
	}
	w.settle(t)
}

// underReplicated reports whether a node that is down or leaving has a replica.
func (w *World) underReplicated() bool {
	for _, n := range w.nodes {
		if replicas, _ := w.usable(n); !replicas && len(n.holds) > 0 {
			return true
		}
	}
	return false
}

// Like TestTurmoil, in clusters that are large enough for copysets.
func TestTurmoilWithCopysets(t *testing.T) {
	t.Parallel()
	for seed := *firstSeed; seed < *firstSeed+uint64(*turmoils+1)/2; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			script := strings.Replace(randomScript(seed, 10), "world", "world shuffled max-peers=8", 1)
			if trace, _, err := Play(script + "\nexpect peers <= 8"); err != nil {
				t.Fatalf("seed %d: %v\n%s", seed, err, trace)
			}
		})
	}
}

func TestRisks(t *testing.T) {
	t.Parallel()
	w := &World{ranges: map[ids.RangeID]*simRange{}}
	for i, set := range [][]uint64{{1, 2, 3}, {3, 2, 1}, {4, 5, 6}, {7, 8, 9}} {
		d := &metapb.RangeDescriptor{}
		for _, n := range set {
			d.Replicas = append(d.Replicas, &metapb.Replica{NodeId: n})
		}
		w.ranges[ids.RangeID(i)] = &simRange{desc: d}
	}
	// Of the 84 triples, the 27 with one node from each set leave every quorum intact.
	if loss, quorum := w.layout().risks(); loss != 3.0/84 || quorum != 57.0/84 {
		t.Errorf("the risks are %v and %v", loss, quorum)
	}
}

// In a large cluster, few of a node's other ranges can move in exchange for a range of the span.
// That must not make a scatter of nearly empty ranges fail.
func TestScattersOfSmallRangesSucceedInLargeClusters(t *testing.T) {
	t.Parallel()
	for _, peers := range []int{0, defaults.MaxPeers} {
		for seed := 1; seed <= 5; seed++ {
			trace, _, err := Play(fmt.Sprintf(
				"world shuffled nodes=27 tenants=a,b ranges=%d bytes=20K skew=1 max-peers=%d seed=%d\n"+
					"run 2m\noperate scatter tenant=a\nrun 3m\nprogress", []int{162, 40}[seed%2], peers, seed))
			if err != nil || !strings.Contains(trace, "ended=true, 0 of") &&
				!strings.Contains(trace, "already spread evenly") {
				t.Errorf("%v\n%s", err, trace)
			}
		}
	}
}

// Where copysets cannot spread the data evenly, the peer limit yields, and the cluster comes to rest.
func TestCopysetsDoNotUnbalanceACluster(t *testing.T) {
	t.Parallel()
	for _, setup := range []string{
		"nodes=10 factor=7 ranges=200",
		"nodes=11 factor=5 ranges=300",
		"nodes=12 disks=1T,1T,1T,1T,1T,4T ranges=400 shuffled",
		"nodes=12 zones=a,b,c ranges=300\nmembership draining n1\nadd nodes=3 zones=a,b,c",
	} {
		script := "world bytes=16M " + setup + "\nrun 15m\nplacement off\nrun 5s\nplacement on\n" +
			"run 5m\nquiet 10m"
		trace, w, err := Play(script)
		if err != nil {
			t.Fatalf("%v\n%s", err, trace)
		}
		shares := w.shares()
		for _, n := range w.nodes {
			if _, active := w.usable(n); active && math.Abs(float64(n.bytes)/shares[n.id].bytes-1) > 0.12 {
				t.Errorf("%q: %v holds %s of %s", setup, n.id, size(n.bytes), size(int64(shares[n.id].bytes)))
			}
		}
	}
}

// The repair queue has each dead node's ranges together, and with copysets only that node's few
// peers can send them. Ranges that wait for a busy sender must not hold up those behind them.
func TestRepairOfALostZoneReachesTheMoveLimit(t *testing.T) {
	t.Parallel()
	cfg := Config{
		Seed: 1, Ranges: 500, RangeBytes: 32 * mib, DeadAfter: time.Minute, MaxPeers: 8, Untraced: true,
	}
	for i := range 60 {
		cfg.Nodes = append(cfg.Nodes, NodeSpec{Zone: fmt.Sprint(i % 4), Disk: 4096 * gib})
	}
	w, err := New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	w.settle(t)
	for range 4 {
		w.doubleRanges(t)
	}
	live := len(w.nodes)
	for _, n := range w.nodes {
		if n.spec.Zone == "1" {
			w.kill(n)
			live--
			w.Run(time.Second) // so that the nodes are declared dead one after another
		}
	}
	w.Run(cfg.DeadAfter)
	senders := map[ids.NodeID]bool{}
	for end := w.now + 10*time.Second; w.now < end; w.step() {
		for _, transfer := range w.transfers {
			senders[transfer.r.leader] = true
		}
	}
	// As many moves may run as there are live nodes, and a node sends three at a time.
	if !w.underReplicated() || len(senders) < live/3 {
		t.Errorf("%d of %d nodes send snapshots; under-replicated: %v", len(senders), live, w.underReplicated())
	}
}

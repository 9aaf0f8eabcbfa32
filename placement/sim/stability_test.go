package sim

import (
	"flag"
	"fmt"
	"math"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/internal/ids"
)

var shapes = flag.Int("shapes", 20, "random clusters of TestRestartsMoveNoData")

// settled plays a script, and waits until the cluster is at rest.
func settled(t *testing.T, script string) *World {
	t.Helper()
	trace, w, err := Play(script)
	if err != nil {
		t.Fatalf("%v\n%s", err, trace)
	}
	w.cfg.Untraced = true
	w.settle(t)
	return w
}

// randomShape returns a script that creates a cluster with unequal zones, disks and ranges.
func randomShape(seed int) string {
	rng := rand.New(rand.NewPCG(uint64(seed), 0))
	pick := func(all ...string) string { return all[rng.IntN(len(all))] }
	nodes := 5 + rng.IntN(28)
	zones, disks := []string{"a", "b", "c", "a", "b"}, []string{"1T"}
	zoneNames, sizes := pick("a b", "a b c", "a a b c d"), pick("1T", "1T", "1T 1T 1T 2T 4T")
	for range nodes {
		zones = append(zones, pick(strings.Fields(zoneNames)...))
		disks = append(disks, pick(strings.Fields(sizes)...))
	}
	return fmt.Sprintf("world shuffled seed=%d nodes=%d zones=%s disks=%s tenants=a,b ranges=%d bytes=16M skew=%s max-peers=%s\n"+
		"run 10s\nrules\n  name=default replicas=%s\n  name=b prefix=b/ replicas=3 %s",
		seed, nodes, strings.Join(zones, ","), strings.Join(disks, ","), nodes*(5+rng.IntN(25)),
		pick("0", "0.5"), pick("8", "16", "16"), pick("3", "3", "5"),
		pick("", "leaders=zone=a", "forbid=zone=c", "isolation=zone"))
}

func TestRestartsMoveNoData(t *testing.T) {
	t.Parallel()
	for seed := 1; seed <= *shapes; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			w := settled(t, randomShape(seed))
			before := w.counters.moves
			w.cutOff = true
			w.Run(2 * time.Second)
			w.cutOff = false
			w.Run(time.Minute)
			failover := w.counters.moves - before
			for _, n := range w.nodes {
				w.kill(n)
				w.Run(8 * time.Second)
				w.start(n)
				w.Run(8 * time.Second)
			}
			if w.Run(time.Minute); w.counters.moves != before {
				t.Errorf("a new driver moved %d replicas, and a rolling restart %d:\n%s",
					failover, w.counters.moves-before-failover, randomShape(seed))
			}
		})
	}
}

// The log has the figures of docs/operate/placement.md.
func TestMembershipChangesCopyLittle(t *testing.T) {
	t.Parallel()
	for _, shape := range []string{
		"nodes=9 ranges=600", "nodes=15 factor=5 ranges=600", "nodes=20 ranges=1400",
		"nodes=30 ranges=2000", "nodes=30 zones=a,b,c ranges=2000", "nodes=60 ranges=4000",
	} {
		t.Run(shape, func(t *testing.T) {
			t.Parallel()
			if testing.Short() && strings.Contains(shape, "ranges=4000") {
				t.Skip("-short leaves out the largest cluster")
			}
			w := settled(t, "world shuffled bytes=48M dead-after=1m "+shape)
			check := func(change string, minimum int) {
				moves := w.counters.moves
				w.settle(t)
				ratio, peers := float64(w.counters.moves-moves)/float64(minimum), w.layout().peers
				bytes, _ := w.imbalance()
				t.Logf("%s: %.2f times the minimum, %d peers, bytes within %.0f%%", change, ratio, peers, 100*bytes)
				if ratio > 1.5 || peers > defaults.MaxPeers || bytes > 0.12 {
					t.Fail()
				}
			}
			for i := range 2 {
				if _, err := w.add(w.nodes[i].spec); err != nil {
					t.Fatal(err)
				}
				check("a new node", w.cfg.Factor*len(w.ranges)/len(w.nodes))
			}
			for _, n := range w.nodes[3:5] {
				w.kill(n)
				check("a lost node", len(n.holds))
			}
		})
	}
}

func TestFastHardwareFillsANewNodeQuickly(t *testing.T) {
	t.Parallel()
	for _, nodes := range []int{3, 30} {
		fast := NodeSpec{In: gib, Out: gib, Cores: 32}
		w := settled(t, fmt.Sprintf("world bytes=48M nodes=%d ranges=%d", nodes, 400*nodes))
		for _, n := range w.nodes {
			n.spec = fast.withDefaults()
		}
		n, err := w.add(fast)
		if err != nil {
			t.Fatal(err)
		}
		began, share := w.now, int64(w.shares()[n.id].bytes)
		for w.Run(15 * time.Second); n.bytes < share*9/10 && w.now-began < time.Hour; {
			m := w.driving().Status(w.now).GetMovements()
			if len(m) != 1 || m[0].Kind != "rebalancing" || m[0].BytesPerSecond == 0 ||
				math.Abs(float64(int64(m[0].BytesLeft)+n.bytes)/float64(share)-1) > 0.1 {
				t.Fatalf("with %s of %s, the status has %v", size(n.bytes), size(share), m)
			}
			w.Run(time.Second)
		}
		rate := float64(n.bytes/mib) / (w.now - began).Seconds()
		if t.Logf("%d nodes: %.0f MiB per simulated second", nodes, rate); rate < 500 {
			t.Fail()
		}
	}
}

func TestRepairOfALostZoneLeavesRoomForWrites(t *testing.T) {
	t.Parallel()
	for _, lost := range [][]ids.NodeID{{3, 6, 9, 12}, {3, 6}} { // all of zone c, and half of it
		w := settled(t, "world nodes=12 zones=a,b,c ranges=550 bytes=48M disks=10G dead-after=1m")
		for _, id := range lost {
			w.kill(w.node(id))
		}
		w.settle(t)
		for _, n := range w.nodes {
			// Repair stops only when the nodes are at the limit, or every range has three replicas.
			least := int64(80)
			if w.driving().Status(w.now).GetUnderReplicated() == 0 {
				least = 0
			}
			if full := 100 * n.bytes / n.spec.Disk; n.up && (full < least || full > 85) {
				t.Errorf("without %v, %v is %d%% full", lost, n.id, full)
			}
		}
	}
}

func TestANodeThatIsLateCostsLessThanALostOne(t *testing.T) {
	t.Parallel()
	w := settled(t, "world shuffled nodes=30 zones=a,b,c ranges=2000 bytes=48M dead-after=1m")
	n, before := w.node(7), w.counters.moves
	held := len(n.holds)
	w.kill(n)
	w.Run(65 * time.Second)
	w.start(n)
	if w.settle(t); w.counters.moves-before > held {
		t.Errorf("%d replicas were copied for a node with %d", w.counters.moves-before, held)
	}
}

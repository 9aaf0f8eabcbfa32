package placement

import (
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// spreadLeaders runs only the leader count scheduler.
func spreadLeaders(c *cluster, limit int) (ops []*operator, stuck bool) {
	p := newPass(c, budget{transfers: limit})
	v := balanceLeaderCounts(p)
	return p.ops, v == blocked
}

func sized(bytes int64) func(int) load {
	return func(int) load { return load{bytes: bytes} }
}

func TestTwoNodesJoinThreeWithFiveHundredRanges(t *testing.T) {
	t.Parallel()
	for _, bytes := range []int64{2 * mib, 64 * mib, 0} {
		l := newLab(t, 1, 3)
		l.limit = 32
		l.addMany(500, 3, sized(bytes))
		l.expectStable(5 * time.Minute)
		l.join(nil)
		l.join(nil)
		l.run(40 * time.Minute)
		l.within("leaders", 0.10, 0, leadsOf)
		l.within("bytes", 0.15, 0, bytesOf)
		l.within("copies", 0.15, 0, replicasOf)
		if perfect := 2 * 500 * 3 / 5; l.moves > perfect*12/10 || l.moves < perfect*9/10 {
			t.Errorf("%d moves, but %d give a perfect balance", l.moves, perfect)
		}
		if l.transfers > 500 {
			t.Errorf("%d transfers", l.transfers)
		}
		verify(t, l.c)
		l.expectStable(time.Hour)
	}
}

// A few ranges hold most of the data. Those should move, rather than many small ones.
func TestSkewedSizesAreEvenedOutByFewMoves(t *testing.T) {
	t.Parallel()
	for seed := range seeds(1, 4) {
		l := newLab(t, seed, 3)
		rng := rand.New(rand.NewPCG(seed, 8))
		l.addMany(300, 3, func(i int) load {
			if i%10 == 0 {
				return load{bytes: int64(32+rng.IntN(32)) * mib}
			}
			return load{bytes: int64(rng.IntN(512)) << 10}
		})
		l.join(nil)
		fewest := l.fewestMoves()
		l.run(40 * time.Minute)
		l.within("bytes", 0.15, 0, bytesOf)
		l.within("leaders", 0.10, 1, leadsOf)
		// The new node also needs enough replicas to lead its share.
		if lowest := max(fewest, 300/4*9/10); l.moves > lowest*12/10 {
			t.Errorf("seed %d: %d moves, %d would suffice", seed, l.moves, lowest)
		}
		l.expectStable(time.Hour)
	}
}

// In a balanced cluster, some ranges grow that are all on the first three nodes.
func TestReplicasMoveOnlyIfThatEvensOutASignificantDifference(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		nodes, ranges, grown int
		before, after        int64
		moves                bool
	}{
		"a few megabytes in one range":   {4, 200, 1, 40, 6 * mib, false},
		"a few megabytes in many":        {4, 200, 12, 40, mib, false},
		"a full range among empty ones":  {4, 200, 1, 40, 60 * mib, false},
		"a full range among small ones":  {6, 300, 1, 50 << 10, 60 * mib, false},
		"a full range among thousands":   {4, 4000, 1, 8 << 10, 40 * mib, false},
		"a full range, with few peers":   {30, 900, 1, 40, 60 * mib, false},
		"several ranges":                 {4, 200, 12, 40, 8 * mib, true},
		"many small ranges":              {4, 2000, 500, 40, 200 << 10, true},
		"several ranges, with few peers": {30, 900, 30, 40, 60 * mib, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			l := newLab(t, 1, c.nodes)
			l.addMany(c.ranges, c.nodes, sized(c.before))
			l.expectStable(time.Minute)
			for i := range c.grown {
				r := l.ranges[i*c.nodes]
				r.load.bytes = c.after
				l.report(r)
			}
			if c.moves {
				l.run(10 * time.Minute)
				l.within("weight", 0.10, float64(c.after), (*node).weight)
				if useful := int(l.moved / c.after); l.moves > 2*useful {
					t.Errorf("%d moves, of which %d moved data", l.moves, useful)
				}
			}
			l.expectStable(5 * time.Minute)
		})
	}
}

// The bytes stay uneven, because one range has nearly all of them.
func TestANewNodeGetsItsShareOfEmptyRangesBesideALargeOne(t *testing.T) {
	t.Parallel()
	for _, bytes := range []int64{6 * mib, 60 * mib} {
		l := newLab(t, 1, 4)
		l.addMany(200, 4, sized(40))
		l.ranges[0].load.bytes = bytes
		l.report(l.ranges[0])
		l.join(nil)
		l.run(15 * time.Minute)
		l.within("leaders", 0.10, 0, leadsOf)
		l.within("replicas", 0.30, 0, replicasOf)
		l.expectStable(10 * time.Minute)
	}
}

func TestNodesWithLargerDisksHoldMore(t *testing.T) {
	t.Parallel()
	l := newLab(t, 2, 5)
	for i, size := range []uint64{400, 400, 600, 600, 800} {
		l.c.nodes[ids.NodeID(i+1)].disk = size * gib
		l.c.nodes[ids.NodeID(i+1)].diskFree = size * gib / 2
	}
	l.limit = 32
	l.addMany(400, 3, sized(64*mib)) // mostly on the small disks
	l.run(30 * time.Minute)
	l.within("bytes relative to disk size", 0.15, 0, func(n *node) float64 {
		return bytesOf(n) / float64(n.disk/gib)
	})
	l.within("leaders", 0.10, 1, leadsOf)
	l.expectStable(time.Hour)
}

func TestFullDiskReceivesNothing(t *testing.T) {
	t.Parallel()
	l := newLab(t, 3, 3)
	l.addMany(60, 3, sized(mib))
	full := l.join(nil)
	full.diskFree = full.disk / 100
	l.heartbeat(full)
	l.run(5 * time.Minute)
	if l.moves != 0 {
		t.Fatalf("%d replicas moved to a node whose disk is nearly full", l.moves)
	}
}

// Sizes that hover around a limit must not cause thrashing.
func TestFluctuatingSizesMoveNothing(t *testing.T) {
	t.Parallel()
	l := newLab(t, 4, 5)
	l.addMany(100, 5, sized(32*mib))
	l.run(2 * time.Minute)
	before := l.moves
	for range 200 {
		for _, r := range l.ranges {
			r.load.bytes = int64(28+l.rng.IntN(8)) * mib
			l.report(r)
		}
		l.run(20 * time.Second)
	}
	if l.moves-before > 5 {
		t.Fatalf("%d moves because of noise", l.moves-before)
	}
}

func TestAnUnfitNodeKeepsItsReplicasAndLeadsAgainWhenItsAlarmClears(t *testing.T) {
	t.Parallel()
	l := newLab(t, 5, 4)
	l.addMany(80, 4, sized(mib))
	n := l.c.nodes[2]
	n.unfit = true
	l.c.nodesChanged()
	l.run(40 * time.Second)
	if n.leads.Len() != 0 || l.moves != 0 {
		t.Fatalf("the node leads %d ranges, and %d replicas moved", n.leads.Len(), l.moves)
	}
	n.unfit = false
	l.c.nodesChanged()
	l.run(2 * time.Minute)
	if n.leads.Len() == 0 {
		t.Fatal("the node got no leaders back")
	}
}

func TestNodesThatDrainGiveAwayTheirLeadersAndGetNone(t *testing.T) {
	t.Parallel()
	l := newLab(t, 5, 4)
	l.addMany(80, 4, sized(mib))
	n := l.c.nodes[2]
	n.stopping = true
	l.c.nodesChanged()
	l.run(40 * time.Second)
	if n.leads.Len() != 0 {
		t.Fatalf("still leads %d", n.leads.Len())
	}
	for _, r := range l.ranges {
		if r.leader == 2 {
			t.Fatalf("%v leads r%d", r.leader, r.desc.RangeId)
		}
	}
	if l.moves != 0 {
		t.Fatalf("%d replicas left a draining node", l.moves)
	}
}

func TestLeadersFollowPreferenceAndStayBalanced(t *testing.T) {
	t.Parallel()
	at := func(zone string) []string { return []string{"zone=" + zone} }
	l := newLab(t, 6, 6, at("a"), at("a"), at("b"), at("b"), at("c"), at("c"))
	for i := range 120 {
		a, b, c := uint64(1+i%2), uint64(3+i/2%2), uint64(5+i/4%2)
		l.add(load{bytes: mib}, b, a, c)
	}
	l.run(10 * time.Second)
	l.rule(&metapb.Rule{Name: "default", Replicas: 3, Spread: "zone",
		Leaders: []string{"zone=a", "zone=c"}})
	l.run(5 * time.Minute)
	if a, b := leadsOf(l.c.nodes[1]), leadsOf(l.c.nodes[2]); a+b != 120 || max(a, b) > 66 {
		t.Fatalf("n1 leads %v, n2 %v", a, b)
	}
	l.expectStable(time.Hour)
	// While the preferred zone cannot lead, leaders move to the next preference. They move back
	// when it recovers.
	for _, id := range []ids.NodeID{1, 2} {
		l.c.nodes[id].stopping = true
	}
	l.c.nodesChanged()
	l.run(100 * time.Second)
	if e, f := leadsOf(l.c.nodes[5]), leadsOf(l.c.nodes[6]); e+f != 120 {
		t.Fatalf("n5 leads %v, n6 %v", e, f)
	}
	for _, id := range []ids.NodeID{1, 2} {
		l.c.nodes[id].stopping = false
	}
	l.c.nodesChanged()
	l.run(5 * time.Minute)
	if a, b := leadsOf(l.c.nodes[1]), leadsOf(l.c.nodes[2]); a+b != 120 {
		t.Fatalf("back: n1 leads %v, n2 %v", a, b)
	}
}

// Byte balancing never puts two replicas in one zone.
func TestBalancingPreservesDiversity(t *testing.T) {
	t.Parallel()
	at := func(zone string) []string { return []string{"zone=" + zone} }
	l := newLab(t, 7, 5, at("a"), at("b"), at("c"), at("a"), at("b"))
	for i := range 200 {
		l.add(load{bytes: 8 * mib}, uint64(1+i%3), uint64(1+(i+1)%3), uint64(1+(i+2)%3))
	}
	l.rule(&metapb.Rule{Name: "default", Replicas: 3, Spread: "zone"})
	zones := []string{"", "a", "b", "c", "a", "b"}
	for range 60 {
		l.run(10 * time.Second)
		for _, r := range l.ranges {
			seen := map[string]bool{}
			for _, p := range r.desc.Replicas {
				if z := zones[p.NodeId]; seen[z] {
					t.Fatalf("r%d has two replicas in zone %s", r.desc.RangeId, z)
				} else {
					seen[z] = true
				}
			}
		}
	}
	for _, pair := range [][2]ids.NodeID{{1, 4}, {2, 5}} {
		a, b := replicasOf(l.c.nodes[pair[0]]), replicasOf(l.c.nodes[pair[1]])
		if a+b != 200 || max(a, b) > 115 {
			t.Errorf("one zone: %v holds %v, %v %v", pair[0], a, pair[1], b)
		}
	}
	l.expectStable(time.Hour)
}

// Planned moves count immediately, so repeated passes do not plan the same correction twice.
func TestPlannedMovesCountBeforeTheyAreDone(t *testing.T) {
	t.Parallel()
	l := newLab(t, 8, 4)
	l.addMany(40, 3, func(i int) load { return load{bytes: mib, cpu: 1000} })
	for range 50 {
		l.c.advanceTo(l.c.now + time.Millisecond)
		l.c.unbalanced = true
		l.plan()
	}
	transfers, moves := l.running()
	if n := l.c.nodes[4]; n.pending.receiving > receiveLimit || moves != receiveLimit {
		t.Fatalf("n4 is sent %d replicas at a time, %d move", n.pending.receiving, moves)
	}
	if transfers > labTransfers {
		t.Fatalf("%d transfers at a time", transfers)
	}
}

func TestBalancingLeavesRoomForRepair(t *testing.T) {
	t.Parallel()
	l := newLab(t, 9, 12)
	l.addMany(300, 3, sized(mib)) // three full nodes and nine empty ones
	l.plan()
	if _, moves := l.running(); moves != l.limit-l.limit/balanceShare {
		t.Fatalf("%d moves of %d", moves, l.limit)
	}
	for _, id := range l.c.order {
		n := l.c.nodes[id]
		if n.pending.sending > sendLimit || n.pending.receiving > receiveLimit {
			t.Fatalf("%v sends %d and receives %d", id, n.pending.sending, n.pending.receiving)
		}
		if n.id > 3 && !l.c.mayReceive(n, mib) {
			t.Fatalf("%v has no capacity left for repair", id)
		}
	}
}

func TestReasonsSayWhatIsUneven(t *testing.T) {
	t.Parallel()
	for bytes, want := range map[int64]string{
		0:        "n1 holds 100 replicas, n4 holds 0",
		64 * mib: "n1 holds 6.2 GiB, n4 holds 0 B",
	} {
		l := newLab(t, 10, 3)
		l.addMany(100, 3, sized(bytes))
		l.join(nil)
		l.plan()
		found := false
		l.c.ops.Scan(func(_ uint64, op *operator) bool {
			found = found || strings.Contains(op.reason, want)
			return true
		})
		if !found {
			l.dump()
			t.Errorf("no reason contains: %s", want)
		}
	}
}

// fill makes nodes report whether their disks are nearly full.
func (l *lab) fill(full bool, nodes ...ids.NodeID) {
	for _, id := range nodes {
		l.c.nodes[id].readOnly = full
	}
	l.c.nodesChanged()
}

// The disk may be filled by other files, so the node looks balanced by replica bytes alone.
func TestReplicasLeaveNearlyFullDisk(t *testing.T) {
	t.Parallel()
	l := newLab(t, 1, 4)
	l.addMany(60, 4, sized(64*mib))
	l.expectStable(5 * time.Minute)
	full := l.c.nodes[2]
	l.fill(true, 2)
	l.run(10 * time.Minute)
	if n := full.holds.Len(); n > 0 {
		t.Errorf("%d replicas are left on the full node", n)
	}
	l.fill(false, 2)
	l.run(10 * time.Minute)
	if n := full.holds.Len(); n > 0 {
		t.Errorf("%d replicas came back at once", n)
	}
	verify(t, l.c)
}

func TestLeadersStayWhenMostDisksAreFull(t *testing.T) {
	t.Parallel()
	l := newLab(t, 1, 3)
	l.addMany(60, 3, sized(64*mib))
	l.expectStable(5 * time.Minute)
	l.fill(true, 1, 2)
	l.transfers, l.moves = 0, 0
	l.run(10 * time.Minute)
	if l.transfers > 0 || l.moves > 0 {
		t.Errorf("%d transfers and %d moves, want none", l.transfers, l.moves)
	}
	l.fill(false, 2)
	l.run(10 * time.Minute)
	if n := l.c.nodes[1].leads.Len(); n > 0 {
		t.Errorf("%d leaders stay on the one full node", n)
	}
}

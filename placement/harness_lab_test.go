package placement

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement/rules"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// lab is a minimal test harness for schedulers: a cluster model in virtual time whose ranges
// execute the planned operators.
type lab struct {
	t      testing.TB
	rng    *rand.Rand
	c      *cluster
	ranges []*labRange
	byID   map[ids.RangeID]*labRange
	limit  int     // limit on concurrent moves
	noise  float64 // relative error of reported load

	moves, transfers int
	moved            int64 // total bytes moved
}

// labRange is the true state of a range. Its leader measures load from zero over a ten-second
// window, and reports changes above 25%.
type labRange struct {
	desc     *metapb.RangeDescriptor
	leader   ids.NodeID
	term     uint64
	load     load
	began    time.Duration // start of the measurement
	notified int64
}

const (
	labTick      = 500 * time.Millisecond
	labTransfer  = time.Second
	labMove      = 3 * time.Second
	labTransfers = 8
	gib          = 1 << 30
	mib          = 1 << 20
)

// newLab returns a lab of stable nodes, with the given localities if any.
func newLab(t testing.TB, seed uint64, nodes int, localities ...[]string) *lab {
	t.Helper()
	t.Logf("seed %d", seed)
	l := &lab{
		t: t, rng: rand.New(rand.NewPCG(seed, 3)), limit: 8,
		c:    newCluster(Config{}.withDefaults(), 0),
		byID: make(map[ids.RangeID]*labRange),
	}
	l.c.now = 10 * time.Minute
	for i := range nodes {
		var at []string
		if i < len(localities) {
			at = localities[i]
		}
		l.join(at)
	}
	return l
}

// join adds a node that can immediately receive replicas and leaders.
func (l *lab) join(locality []string) *node {
	id := uint64(len(l.c.nodes) + 1)
	d := &metapb.NodeDescriptor{NodeId: id, StoreId: id, Address: fmt.Sprint("a:", id), Locality: locality,
		NewestVersion: newest}
	l.c.register(d, 1)
	n := l.c.node(ids.NodeID(id))
	n.disk, n.diskFree = 1000*gib, 900*gib
	n.reported, n.full, n.wantFull, n.liveSince = true, true, false, 0
	l.heartbeat(n)
	return n
}

func (l *lab) heartbeat(n *node) {
	l.c.recordReport(n, &metapb.NodeReport{Node: n.desc, DiskBytes: n.disk, DiskFreeBytes: n.diskFree,
		Draining: n.stopping, ReadOnly: n.readOnly, UnfitToLead: n.unfit,
		UptimeSeconds: l.c.now.Seconds()})
}

// rule sets the rules.
func (l *lab) rule(all ...*metapb.Rule) {
	l.t.Helper()
	set, faults := rules.New(&metapb.RuleSet{Version: 1, Rules: all})
	if len(faults) > 0 {
		l.t.Fatal(faults)
	}
	l.c.setRules(set)
	for range 100 {
		l.c.sweepSome()
	}
}

// add creates a range with voters on the given nodes. The first is the leader.
func (l *lab) add(what load, nodes ...uint64) *labRange {
	i := len(l.ranges)
	key := func(n int) []byte { return []byte{0x20, byte(n >> 16), byte(n >> 8), byte(n)} }
	r := &labRange{
		desc: &metapb.RangeDescriptor{RangeId: uint64(i + 2), Start: key(i), End: key(i + 1),
			Generation: 1, NextReplicaId: 100},
		leader: ids.NodeID(nodes[0]), term: 1, load: what, began: -time.Hour,
	}
	for j, n := range nodes {
		r.desc.Replicas = append(r.desc.Replicas, voter(n, uint64(j+1)))
	}
	l.ranges = append(l.ranges, r)
	l.byID[ids.RangeID(r.desc.GetRangeId())] = r
	l.report(r)
	return r
}

// addMany spreads ranges over the first nodes: range i on i, i+1 and i+2.
func (l *lab) addMany(count, nodes int, what func(i int) load) {
	for i := range count {
		at := func(j int) uint64 { return uint64((i+j)%nodes + 1) }
		l.add(what(i), at(0), at(1), at(2))
	}
}

func (l *lab) measured(r *labRange) load {
	part := 1 - math.Exp(-(l.c.now-r.began).Seconds()/10)
	if l.noise > 0 {
		part *= 1 + l.noise*(2*l.rng.Float64()-1)
	}
	of := func(v int64) int64 { return int64(float64(v) * part) }
	m := r.load
	m.cpu, m.writeBytes, m.readBytes = of(m.cpu), of(m.writeBytes), of(m.readBytes)
	return m
}

func (l *lab) report(r *labRange) {
	m := l.measured(r)
	r.notified = m.cpu + m.writeBytes + m.readBytes
	l.c.applyReport(r.leader, &metapb.RangeFact{
		Descriptor_: r.desc, LeaderNode: uint64(r.leader), Term: r.term,
		Stats:              &metapb.RangeStats{ValueBytes: m.bytes},
		CpuMicrosPerSecond: uint64(m.cpu), WriteBytesPerSecond: uint64(m.writeBytes),
		ReadBytesPerSecond: uint64(m.readBytes),
	})
}

// run advances the lab by d.
func (l *lab) run(d time.Duration) {
	l.t.Helper()
	for end := l.c.now + d; l.c.now < end; {
		l.c.advanceTo(l.c.now + labTick)
		for _, id := range l.c.order {
			if l.c.now%time.Second == 0 {
				l.heartbeat(l.c.nodes[id])
			}
		}
		for _, r := range l.ranges {
			if l.c.now%time.Second == 0 && r.load.led() != (load{}) {
				m := l.measured(r)
				now := m.cpu + m.writeBytes + m.readBytes
				if now-r.notified > r.notified/4 || r.notified-now > r.notified/4 {
					l.report(r)
				}
			}
		}
		l.finish()
		l.plan()
	}
}

func (l *lab) running() (transfers, moves int) {
	l.c.ops.Scan(func(_ uint64, op *operator) bool {
		if op.from != 0 {
			transfers++
		} else {
			moves++
		}
		return true
	})
	return transfers, moves
}

func (l *lab) plan() {
	l.t.Helper()
	transfers, moves := l.running()
	l.c.reviewSome()
	l.c.influence()
	left := budget{transfers: labTransfers - transfers, moves: l.limit - moves, limit: l.limit}
	ops, _ := l.c.schedule(left)
	for _, op := range ops {
		if op.reason == "" || l.c.busy(op.rng) {
			l.t.Fatalf("planned: %v", op)
		}
		l.c.addOperator(op)
		l.count(op)
	}
}

func (l *lab) count(op *operator) {
	for _, s := range op.steps {
		switch s.kind {
		case addLearner:
			l.moves++
			l.moved += l.byID[op.rng].load.bytes
		case transferLeader:
			l.transfers++
		}
	}
}

// finish applies the operators that have run for long enough.
func (l *lab) finish() {
	var due []*operator
	l.c.ops.Scan(func(_ uint64, op *operator) bool {
		took := l.c.now - op.created
		if op.from != 0 && took >= labTransfer || took >= labMove {
			due = append(due, op)
		}
		return true
	})
	for _, op := range due {
		r := l.byID[op.rng]
		for _, s := range op.steps {
			l.execute(r, s)
		}
		l.report(r)
		if result, why := op.advance(l.c); result != succeeded {
			l.t.Fatalf("%v: %v %s", op, result, why)
		}
		l.c.removeOperator(op)
		if op.from != 0 || op.kind == kindBytes || op.kind == kindHot {
			l.c.startCooldown(l.c.dir.byID[op.rng], baseCooldown)
		}
		l.c.review(l.c.dir.byID[op.rng])
		l.c.unbalanced = true
	}
}

// execute applies one step to the true range.
func (l *lab) execute(r *labRange, s step) {
	if s.kind == transferLeader {
		r.leader, r.began = s.node, l.c.now
		r.term++
		return
	}
	next := &metapb.RangeDescriptor{RangeId: r.desc.RangeId, Start: r.desc.Start, End: r.desc.End,
		Generation: r.desc.Generation + 1, NextReplicaId: r.desc.NextReplicaId}
	for _, p := range r.desc.Replicas {
		id := ids.NodeID(p.NodeId)
		role := p.Role
		switch {
		case s.kind == removeLearner && id == s.node:
			continue
		case (s.kind == promote || s.kind == swap) && id == s.node:
			role = roleVoter
		case s.kind == demote && id == s.node, s.kind == swap && id == s.from:
			role = roleLearner
			if r.leader == id {
				l.t.Fatalf("r%d: the leader was demoted", r.desc.RangeId)
			}
		}
		next.Replicas = append(next.Replicas,
			&metapb.Replica{NodeId: p.NodeId, ReplicaId: p.ReplicaId, Role: role})
	}
	if s.kind == addLearner {
		next.Replicas = append(next.Replicas, learner(uint64(s.node), next.NextReplicaId))
		next.NextReplicaId++
	}
	r.desc = next
}

// expectStable fails if any operator is planned during d.
func (l *lab) expectStable(d time.Duration) {
	l.t.Helper()
	moves, transfers := l.moves, l.transfers
	l.run(d)
	if l.moves != moves || l.transfers != transfers {
		l.dump()
		l.t.Fatalf("%d replicas and %d leaders moved in a balanced cluster", l.moves-moves,
			l.transfers-transfers)
	}
}

func (l *lab) dump() {
	for _, id := range l.c.order {
		n := l.c.nodes[id]
		l.t.Logf("%v leads %d holds %d %s cpu %d ms writes %s", id, n.leads.Len(), n.holds.Len(),
			formatBytes(n.load.bytes), n.load.cpu/1000, formatBytes(n.load.applied))
	}
	l.c.ops.Scan(func(_ uint64, op *operator) bool {
		l.t.Logf("running at %d: %v", op.at, op)
		return true
	})
}

// within fails the test if any node's measure deviates from the mean by more than both part (a
// fraction of the mean) and floor (an absolute amount).
func (l *lab) within(what string, part, floor float64, measure func(*node) float64) {
	l.t.Helper()
	sum := 0.0
	for _, n := range l.c.nodes {
		sum += measure(n)
	}
	mean := sum / float64(len(l.c.nodes))
	failed := false
	for id, n := range l.c.nodes {
		if off := math.Abs(measure(n) - mean); off > max(part*mean, floor) {
			failed = true
			l.t.Errorf("%v: %s is %.0f, mean is %.0f", id, what, measure(n), mean)
		}
	}
	if failed {
		l.dump()
	}
}

func leadsOf(n *node) float64    { return float64(n.leads.Len()) }
func replicasOf(n *node) float64 { return float64(n.holds.Len()) }
func bytesOf(n *node) float64    { return float64(n.load.bytes) }
func cpuOf(n *node) float64      { return float64(n.load.cpu) }

// fewestMoves returns a lower bound on the moves needed to balance bytes, by filling each deficit
// with the largest ranges.
func (l *lab) fewestMoves() (fewest int) {
	sum := 0.0
	for _, n := range l.c.nodes {
		sum += bytesOf(n)
	}
	var sizes []float64
	for _, r := range l.ranges {
		sizes = append(sizes, float64(r.load.bytes))
	}
	slices.Sort(sizes)
	for _, n := range l.c.nodes {
		lacks := sum/float64(len(l.c.nodes)) - bytesOf(n)
		for _, size := range slices.Backward(sizes) {
			if lacks <= 0 {
				break
			}
			lacks -= size
			fewest++
		}
	}
	return fewest
}

package placement

import (
	"fmt"
	"slices"
	"sort"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement/rules"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// work returns the reviews and checks so far.
func work(c *cluster) uint64 { return c.reviews + c.checks }

func TestANodeFailureCostsTheSameWithMoreRanges(t *testing.T) {
	t.Parallel()
	cost := func(ranges uint64) (all []uint64) {
		dc := newDenseCluster(t, denseNodes)
		c := dc.d.cluster
		dc.learn(dc.fullReports(ranges))
		expect := func(is phase, under, leaderless uint64, tolerates uint32) {
			before := work(c)
			steps := dc.runUntil(func() bool { return c.nodes[3].phase == is })
			s := dc.d.Status(dc.now)
			if s.GetUnderReplicated() != under || s.GetLeaderless() != leaderless ||
				s.GetTolerates() != tolerates {
				t.Fatalf("%d ranges, n3 in phase %d: %v", ranges, is, s)
			}
			all = append(all, uint64(steps), work(c)-before)
			verify(t, c)
		}
		expect(phaseLive, 0, 0, 1)
		dc.down = 3
		expect(phaseSuspect, ranges, ranges/3, 0)
		expect(phaseDead, ranges, ranges/3, 0)
		dc.down = 0
		expect(phaseLive, 0, 0, 1)
		return all
	}
	if few, many := cost(30), cost(3*maxReviewed); !slices.Equal(few, many) {
		t.Fatalf("steps and work are %v with few ranges, and %v with many", few, many)
	}
}

// finishOperators reports that all running operators have taken effect.
func (dc *denseCluster) finishOperators() {
	c := dc.d.cluster
	l := &lab{t: dc.t, c: c}
	for _, op := range c.ops.Values() {
		known := c.dir.byID[op.rng]
		r := &labRange{desc: known.desc, leader: known.leader, term: uint64(known.term)}
		for _, s := range op.steps {
			l.execute(r, s)
		}
		l.report(r)
	}
}

func TestRepairTakesRangesFromASetAsOperatorsFinish(t *testing.T) {
	t.Parallel()
	const ranges = 1500
	dc := newDenseCluster(t, denseNodes+2)
	dc.d.cfg.MaxMoves = ranges // so that only the nodes' snapshot limits apply
	c := dc.d.cluster
	dc.learn(dc.fullReports(ranges))
	for _, spare := range dc.heartbeats[denseNodes:] {
		dc.d.Report(0, &metapb.NodeReport{Node: spare.GetNode(), Full: true})
	}
	dc.down = 3
	dc.d.Pause(true, "a test", func(*metapb.PlacementSettings, error) {})
	for c.nodes[3].phase > phaseDead {
		dc.step()
	}
	dc.d.Pause(false, "a test", func(*metapb.PlacementSettings, error) {})
	before := work(c)
	for range 5 {
		dc.step()
	}
	if got := work(c) - before; c.ops.Len() == 0 || got > 3*maxAwaiting {
		t.Fatalf("starting %d operators took %d reviews and checks", c.ops.Len(), got)
	}
	last, seen := map[ids.NodeID]ids.RangeID{}, uint64(0)
	for steps := 0; c.under > ranges/3; steps++ { // the rest have no leader
		for _, op := range c.ops.Values() {
			if leader := c.dir.byID[op.rng].leader; op.id > seen && op.kind == kindRepair {
				if op.rng < last[leader] {
					t.Fatalf("%v is repaired after %v", op.rng, last[leader])
				}
				last[leader], seen = op.rng, op.id
			}
		}
		dc.finishOperators()
		if steps == 5 { // the waiting cursors start over
			c.wake()
		}
		if dc.step(); steps > ranges {
			t.Fatalf("%d ranges are still under-replicated", c.under)
		}
	}
	verify(t, c)
}

// Ranges that join a set while it needs a change have their own waiting times.
func TestWaitingTimesAreResetInBatches(t *testing.T) {
	t.Parallel()
	const many = 2*maxReviewed + 100
	c := fiveReplicas(0, 0, false)
	n := c.nodes[3]
	n.lastReport = 0
	c.updatePhase(n)
	for i := range uint64(many) {
		c.now++
		f := benchReport(1, i+100, 2, 1)
		f.Descriptor_.Replicas = voting(1, 2, 3, 4, 5)
		c.applyReport(1, f)
	}
	n.lastReport = c.now
	c.updatePhase(n)
	batches := 0
	for ; c.sweep.behind(); batches++ {
		c.reviewSome()
	}
	if batches != 3 {
		t.Fatalf("the review took %d batches", batches)
	}
	verify(t, c)
}

// A new driver may read the rules after the first reports.
func TestASweepSkipsRangesThatHaveTheirRule(t *testing.T) {
	t.Parallel()
	dc := newDenseCluster(t, denseNodes)
	c, parts := dc.d.cluster, dc.fullReports(3*maxSwept)
	dc.learn(parts[:1])
	c.setRules(rules.Default(3))
	dc.learn(parts[1:])
	before := c.reviews
	dc.runUntil(func() bool { return true })
	if got := c.reviews - before; got < maxSwept || got > maxSwept+100 {
		t.Fatalf("%d reviews for %d ranges with the old rule", got, maxSwept)
	}
	verify(t, c)
}

// setModel applies random events to a cluster, and tracks each range's place in the queues without
// replica sets.
type setModel struct {
	*lab
	down      map[ids.NodeID]bool
	version   uint64
	since     map[ids.RangeID]time.Duration
	unchecked map[ids.RangeID]bool
	health    map[ids.RangeID]health
}

const modelNodes, modelKeys = 6, 48

func (m *setModel) node() *node { return m.c.nodes[ids.NodeID(1+m.rng.IntN(modelNodes))] }

// reportRange reports a range, which may be new or replace its neighbor. Most ranges are alike, so
// that sets have several.
func (m *setModel) reportRange() {
	rare := func() bool { return m.rng.IntN(8) == 0 }
	m.version++
	f := benchReport(1, m.rng.Uint64N(modelKeys), m.version, m.version)
	d := f.GetDescriptor_()
	d.Replicas = [][]*metapb.Replica{voting(1, 2, 3), voting(3, 2, 1), voting(1, 2, 4),
		voting(1, 2, 3, 4, 5)}[m.rng.IntN(4)]
	f.Stats = &metapb.RangeStats{ValueBytes: m.rng.Int64N(1000)}
	some := d.Replicas[m.rng.IntN(len(d.Replicas))]
	if r := m.c.dir.byID[ids.RangeID(d.GetRangeId())]; r != nil && m.rng.IntN(3) == 0 {
		f.Descriptor_ = proto.CloneOf(r.desc)
	}
	if rare() {
		f.LeaderNode = uint64(m.node().id)
	}
	switch m.rng.IntN(20) {
	case 0:
		some.Role = metapb.ReplicaRole(m.rng.IntN(len(metapb.ReplicaRole_name)))
	case 1:
		f.Halted = []uint64{some.GetReplicaId()}
	case 2:
		f.Behind = []*metapb.ReplicaLag{{ReplicaId: some.GetReplicaId(), Bytes: 1}}
	case 3:
		d.Merge = &metapb.MergeMark{}
	case 4:
		d.End[len(d.End)-1]++
	}
	if r := m.c.applyReport(1, f); r != nil {
		m.unchecked[r.id()] = true
	}
}

// reportMark makes a node report a mark of a known range, which may be older or newer than the
// driver's, or report that it has none.
func (m *setModel) reportMark() {
	r := m.c.dir.byID[ids.RangeID(2+m.rng.IntN(modelKeys))]
	if r == nil || r.changing() || voters(r) != len(r.desc.GetReplicas()) {
		return
	}
	for _, p := range r.desc.GetReplicas() {
		report := &metapb.NodeReport{}
		switch term := uint64(r.term); m.rng.IntN(12) {
		case 0:
			report.Unmarked = []uint64{uint64(r.id())}
		case 1:
			report.Marks = [][]byte{[]byte(markOf(r.desc, term+1, m.node().id, 9))}
			m.version++
		case 2:
			report.AllMarks = [][]byte{[]byte(markOf(r.desc, term-1, 1, 9))}
		case 3, 4:
		default:
			report.Marks = [][]byte{[]byte(markOf(r.desc, term, 1, 9))}
		}
		m.c.applyMarks(m.c.nodes[ids.NodeID(p.GetNodeId())], report)
		m.compare()
	}
}

// dormantEvent is like event, for dormant ranges.
func (m *setModel) dormantEvent() {
	c, n := m.c, m.node()
	switch m.rng.IntN(12) {
	case 0:
		c.oweMarks(n, n.marks.incarnation+1)
	case 1:
		c.applyMarks(n, &metapb.NodeReport{Full: true, WithMarks: true})
	case 2, 3, 4:
		c.marksListed(n)
	case 5:
		c.wakes(n)
	case 6:
		if r := c.dir.byID[ids.RangeID(2+m.rng.IntN(modelKeys))]; r != nil {
			c.reassign(r)
		}
	default:
		m.reportMark()
	}
}

func (m *setModel) setRules() {
	first := benchReport(1, m.rng.Uint64N(modelKeys), 1, 1).GetDescriptor_().GetStart()
	m.rule(&metapb.Rule{Name: "all", Replicas: uint32(3 + 2*m.rng.IntN(2)), Spread: "zone"},
		&metapb.Rule{Name: "one", Prefix: append(first[1:], 1), Replicas: 3})
}

func (m *setModel) event() {
	c, n := m.c, m.node()
	switch m.rng.IntN(30) {
	case 0, 1:
		m.down[n.id] = m.rng.IntN(3) == 0
	case 2:
		m.version++
		c.setMembership(n, []metapb.NodeStanding{memberActive, memberActive, memberDraining,
			memberDecommissioning}[m.rng.IntN(4)], hlc.Timestamp(m.version))
	case 3:
		d := proto.CloneOf(n.desc)
		d.Locality = []string{fmt.Sprint("zone=", m.rng.IntN(4))}
		c.register(d, 1)
	case 4:
		if m.rng.IntN(4) == 0 {
			m.setRules()
		}
	case 5:
		if m.rng.IntN(4) == 0 {
			c.dropUnreportedLeaders(n, nil)
		}
	case 6, 7, 8, 9, 10, 11:
		m.check()
	case 12, 13, 14, 15, 16, 17:
		c.advanceTo(c.now + time.Second)
		for _, id := range c.order {
			if !m.down[id] {
				m.heartbeat(c.nodes[id])
			}
		}
	default:
		m.reportRange()
	}
}

// check takes a few ranges from the check queue, as repair does.
func (m *setModel) check() {
	for range m.rng.IntN(8) {
		r := m.c.nextToCheck()
		if r == nil {
			return
		}
		delete(m.unchecked, r.id())
		if !check(m.c, r).wholeSet {
			continue
		}
		m.c.checkQueue.Delete(r.rest())
		for o := range r.set.ranges.Scan {
			if p := check(m.c, m.c.dir.byID[o.id]); !p.wholeSet {
				m.t.Fatalf("%v is skipped with %v, but has the plan %+v", o.id, r.id(), p)
			}
			delete(m.unchecked, o.id)
		}
	}
}

// compare checks the order of the repair queue, and that the check queue has every range that has
// changed since its last check.
func (m *setModel) compare() {
	c := m.c
	verify(m.t, c)
	var want []repairItem
	since, healths := map[ids.RangeID]time.Duration{}, map[ids.RangeID]health{}
	for id, r := range c.dir.byID {
		h := c.assess(r)
		if healths[id] = h; h.need == needNothing {
			continue
		}
		since[id] = c.now
		if earlier, ok := m.since[id]; ok {
			since[id] = earlier
		}
		m.unchecked[id] = m.unchecked[id] || h != m.health[id]
		want = append(want, repairItem{h.need, h.tolerates, member{since[id], id}, 0})
	}
	m.since, m.health = since, healths
	sort.Slice(want, func(i, j int) bool { return repairOrder(want[i], want[j]) })
	if got := queued(c, c.repairQueue); !slices.Equal(got, want) {
		m.t.Fatalf("the repair queue is\n%v, want\n%v", got, want)
	}
	checks := queued(c, c.checkQueue)
	for _, w := range want {
		if len(checks) > 0 && checks[0] == w {
			checks = checks[1:]
		} else if m.unchecked[w.id] {
			m.t.Fatalf("%+v is not queued for a check", w)
		}
	}
	if len(checks) > 0 {
		m.t.Fatalf("%+v is repeated or out of order in the check queue", checks[0])
	}
}

func TestReplicaSetsMatchAComputationPerRange(t *testing.T) {
	t.Parallel()
	for seed := range seeds(12, 300) {
		m := &setModel{lab: newLab(t, seed, modelNodes), down: map[ids.NodeID]bool{},
			unchecked: map[ids.RangeID]bool{}}
		m.c.deadAfter, m.c.nextPhase = 8*time.Second, 0
		for range 1500 {
			if seed%3 == 2 && m.rng.IntN(3) == 0 {
				m.dormantEvent()
			} else {
				m.event()
			}
			m.compare()
		}
	}
}

package placement

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// asleep returns a converged cluster whose user ranges are all dormant.
func asleep(t *testing.T, seed uint64, ranges, nodes int) *world {
	t.Helper()
	return grown(t, seed, ranges, nodes).fallAsleep()
}

// staysAsleep advances time by d, and fails the test if a range is woken or marks are listed.
func (w *world) staysAsleep(d time.Duration) {
	w.t.Helper()
	woken, listings := w.woken, w.listings
	if w.run(d); w.woken != woken || w.listings != listings {
		w.t.Fatalf("%d wakes and %d full reports of marks", w.woken-woken, w.listings-listings)
	}
}

func (w *world) unconfirmed(n ids.NodeID) uint32 { return w.status().GetNodes()[n-1].GetUnconfirmed() }

func TestADormantRangeThatLostItsQuorumIsReportedWithoutARequest(t *testing.T) {
	t.Parallel()
	w := asleep(t, 1, 9, 3)
	w.staysAsleep(3 * time.Minute)
	for _, step := range []struct {
		down                       ids.NodeID
		dormant, under, leaderless uint64
	}{{3, 9, 10, 0}, {2, 0, 10, 10}} {
		w.node(step.down).up = false
		w.staysAsleep(2 * time.Minute)
		if s := w.status(); s.GetDormant() != step.dormant || s.GetUnderReplicated() != step.under ||
			s.GetLeaderless() != step.leaderless || s.GetTolerates() != 0 {
			t.Fatalf("without %v: %v", step.down, s)
		}
	}
	if got := w.node(1).d.Range(2); !got.GetDormant() || got.GetLeaderNode() != 0 {
		t.Fatalf("a lookup returns %v", got)
	}
	w.node(2).up, w.node(3).up = true, true
	if w.staysAsleep(time.Minute); !w.allAsleep() {
		t.Fatal(w.status())
	}
}

// The dead node was the last leader of some ranges. It returns without a restart.
func TestADeadNodesDormantReplicasAreReplacedAndLaterRemoved(t *testing.T) {
	t.Parallel()
	w := asleep(t, 2, 12, 4)
	w.node(3).up = false
	w.runUntil(10*time.Minute, "n3 is replaced", func() bool {
		replicas, _ := w.holds(3)
		return replicas == 0
	})
	w.node(1).d.Pause(true, "a test", func(*metapb.PlacementSettings, error) {})
	w.node(3).up = true
	w.run(time.Minute)
	w.checkMarks()
	w.staysAsleep(2 * time.Minute)
}

func TestAVoterThatMissedTheSleepLowersToleratesAndIsWoken(t *testing.T) {
	t.Parallel()
	w := asleep(t, 3, 9, 3)
	w.node(3).up = false
	w.run(10 * time.Second)
	w.use(4)
	w.run(10 * time.Second)
	w.node(3).up = true
	w.report(w.node(3))
	if s := w.status(); s.GetTolerates() != 0 || w.unconfirmed(3) != 1 || s.GetLeaderless() != 0 {
		t.Fatal(s)
	}
	woken := w.woken
	w.run(time.Minute)
	if w.checkMarks(); w.woken != woken+1 || !w.allAsleep() {
		t.Fatalf("%d wakes: %v", w.woken-woken, w.status())
	}
}

func TestARestartSuspendsConfirmationsUntilAllMarksAreListed(t *testing.T) {
	t.Parallel()
	w := asleep(t, 4, 12, 3)
	n, woken := w.node(3), w.woken
	w.restart(n, 2, 13)
	for _, interruption := range []func(){func() { n.part = 0 }, func() { w.restart(n) }, func() {}} {
		w.report(n)
		w.report(n)
		if s := w.status(); s.GetTolerates() != 0 || w.unconfirmed(3) != 12 || s.GetDormant() != 12 {
			t.Fatalf("after two of three parts: %v", s)
		}
		interruption()
	}
	if w.report(n); w.unconfirmed(3) != 2 || w.woken != woken {
		t.Fatalf("%d wakes: %v", w.woken-woken, w.status())
	}
	w.run(time.Minute)
	if w.checkMarks(); w.woken != woken+2 || !w.allAsleep() {
		t.Fatalf("%d wakes: %v", w.woken-woken, w.status())
	}
}

// A node without dormant replicas need not list them.
func TestARestartThatLostAllMarksEndsItsConfirmations(t *testing.T) {
	t.Parallel()
	w := asleep(t, 5, 3, 3)
	w.restart(w.node(3), w.ids()...)
	w.node(3).wantMarks = false
	if w.report(w.node(3)); w.unconfirmed(3) != 3 {
		t.Fatal(w.status())
	}
}

// The nodes report at different moments. After a change of driver, they are all on probation.
func TestRangesThatKeepFallingAsleepNeverChangeTheStatus(t *testing.T) {
	t.Parallel()
	w := asleep(t, 6, 20, 3)
	w.sleepAfter = time.Second
	w.moveDriver(2)
	w.runUntil(time.Minute, "the new driver knows all ranges", w.allAsleep)
	woken, used, listings := w.woken, 0, w.listings
	for range 1000 {
		if id := w.ids()[w.rng.IntN(len(w.ranges))]; w.ranges[id].asleep {
			w.use(id)
			used++
		}
		w.run(tick)
		if s := w.status(); s.GetTolerates() != 1 || s.GetLeaderless() > 0 || w.unconfirmed(3) > 0 {
			t.Fatal(s)
		}
	}
	if w.listings != listings || w.woken-woken < used || w.woken-woken > used+w.sent {
		t.Fatalf("%d full reports of marks, and %d wakes for %d requests", w.listings-listings,
			w.woken-woken, used)
	}
}

func TestDrainsAndLeaderBalancingWakeNothing(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 7, 24)
	w.run(2 * time.Second)
	w.join()
	w.join()
	w.runUntil(5*time.Minute, "every range has three replicas", w.allHave(3))
	for _, r := range w.ranges {
		r.leader, r.term, r.usedAt = 2, r.term+1, never
	}
	w.node(1).d.Pause(true, "a test", func(*metapb.PlacementSettings, error) {})
	w.fallAsleep().node(1).d.Pause(false, "a test", func(*metapb.PlacementSettings, error) {})
	w.staysAsleep(time.Minute)
	w.must(2, memberDraining)
	w.staysAsleep(time.Minute)
	if p, next := w.progress(2), w.node(1).d.Range(5).GetLeaderNode(); p.GetLeadersLeft() > 0 || next == 2 {
		t.Fatalf("the next request goes to n%d: %v", next, p)
	}
	c := w.node(1).d.cluster
	c.nodes[3].unfit = true
	policy := c.leaderPolicy(&metapb.NodeReport{RulesVersion: new(c.ruleSet.Version())})
	if !slices.Equal(policy.GetUnfitNodes(), []uint64{2, 3}) || policy.GetRules() != nil {
		t.Errorf("a node with the current rules gets the policy %v", policy)
	}
}

// Only n3 is outside the band, so the balancer searches its replicas instead of a node's leaders.
func TestANodeWithTooFewLeadersGetsOnlyLoadedRanges(t *testing.T) {
	t.Parallel()
	w := asleep(t, 7, 24, 3)
	pause := func(on bool) { w.node(1).d.Pause(on, "a test", func(*metapb.PlacementSettings, error) {}) }
	pause(true)
	w.sleepAfter = time.Hour
	for id, leader := range map[ids.RangeID]ids.NodeID{23: 1, 24: 2, 25: 2} {
		w.ranges[id].usedAt = w.now
		w.load(w.node(leader), uint64(id))
	}
	w.run(5 * time.Second)
	pause(false)
	w.staysAsleep(time.Minute)
	if _, leaders := w.holds(3); leaders != 1 {
		t.Fatalf("n3 leads %d ranges, want 1", leaders)
	}
}

func TestALeaderBalancingTransferEndsIfItsRangeFallsAsleep(t *testing.T) {
	t.Parallel()
	w := asleep(t, 7, 6, 3)
	d := w.node(1).d
	r := d.cluster.dir.byID[2]
	op := newTransfer(r, kindLeaders, r.leader%3+1, "a test")
	if command := op.commandFor(d.cluster, r.leader); command != nil {
		t.Errorf("the driver sends %v", command)
	}
	if result, _ := op.advance(d.cluster); result != cancelled {
		t.Errorf("the operator is %v", result)
	}
}

func TestPlacementMovesDormantRanges(t *testing.T) {
	t.Parallel()
	empty := func(w *world, n ids.NodeID) func() bool {
		return func() bool { return w.progress(n).GetStatus().GetStanding() == memberDecommissioned }
	}
	for name, change := range map[string]func(w *world) (done func() bool){
		"decommission": func(w *world) func() bool {
			w.must(3, memberDecommissioning)
			return empty(w, 3)
		},
		"decommission of a node that is down": func(w *world) func() bool {
			w.node(3).up = false
			w.run(10 * time.Second)
			w.must(3, memberDecommissioning)
			return empty(w, 3)
		},
		"rule": func(w *world) func() bool {
			(&faultInjector{world: w}).resize()
			return w.allHave(5)
		},
		"bytes": func(w *world) func() bool {
			w.must(2, memberDraining)
			n := w.join()
			return func() bool { replicas, _ := w.holds(n.id); return replicas >= 6 }
		},
	} {
		t.Run(name, func(t *testing.T) {
			w := asleep(t, 8, 24, 5)
			w.runUntil(20*time.Minute, name, change(w))
			w.run(2 * time.Minute)
			w.checkMarks()
			for _, count := range w.node(1).d.Counts() {
				if count.Failed > 0 {
					t.Errorf("%+v", count)
				}
			}
		})
	}
}

func TestDormantRangesMergeAlthoughTheirLastLeaderIsDrained(t *testing.T) {
	t.Parallel()
	w := grown(t, 9, 4, 3)
	c := w.node(1).d.cluster
	c.mergeBelow, c.mergeAfter = 16<<20, time.Minute
	for _, r := range w.ranges {
		r.leader, r.term, r.bytes = 2, r.term+1, 1<<20
	}
	w.fallAsleep().must(2, memberDraining)
	w.runUntil(20*time.Minute, "one user range remains", func() bool { return len(w.ranges) == 2 })
}

func TestAScatterOfDormantRangesMovesOnlyReplicas(t *testing.T) {
	t.Parallel()
	w := unspread(t, 10).fallAsleep()
	reply, err := w.operate(scatterAll())
	if err != nil {
		t.Fatal(err)
	}
	id := reply.GetScatter().GetId()
	w.runUntil(scatterFor, "the scatter ends", func() bool { return w.scattering(id).GetEnded() })
	if replicas, _ := w.holds(5); replicas < 13 || w.scattering(id).GetWhy() != "" {
		t.Fatalf("n5 has %d replicas: %v", replicas, w.scattering(id))
	}
	w.fallAsleep()
	for _, r := range w.node(1).d.cluster.dir.byID {
		if r.dormant && r.bitOf(2) != 0 {
			w.node(1).d.cluster.setLeader(r, 2, r.term)
			w.node(1).d.cluster.review(r)
		}
	}
	if reply, err = w.operate(scatterAll()); err != nil || !reply.GetScatter().GetEnded() {
		t.Fatalf("with unequal last leaders: %v, %v", reply, err)
	}
}

func TestAManualTransferWakesARangeWhoseLastLeaderIsDown(t *testing.T) {
	t.Parallel()
	w := asleep(t, 11, 9, 3)
	d := w.node(1).d
	i := slices.IndexFunc(w.ids(), func(id ids.RangeID) bool {
		return id != systemRange && d.Range(id).GetLeaderNode() == 3
	})
	id := w.ids()[i]
	w.node(3).up = false
	w.run(10 * time.Second)
	to := 3 - d.Range(id).GetLeaderNode()
	if _, err := w.operate(transferTo(uint64(id), to)); err != nil {
		t.Fatal(err)
	}
	w.runUntil(time.Minute, "the transfer", func() bool { return w.ranges[id].leader == ids.NodeID(to) })
}

func TestASelfRepairNeedsConfirmedMarksButNoLeader(t *testing.T) {
	t.Parallel()
	w := asleep(t, 12, 9, 3)
	w.node(3).up = false
	w.run(10 * time.Second)
	w.wantDecision(w.replace(w.node(3).desc, false, w.intactStores()), repairSafe, "")
	w.restart(w.node(2))
	w.report(w.node(2))
	w.wantDecision(w.replace(w.node(3).desc, false, w.intactStores()), repairUnsafe, "cannot count on n2")
}

func TestUsageCountsDormantRanges(t *testing.T) {
	t.Parallel()
	w := asleep(t, 13, 4, 3)
	w.moveDriver(2)
	d := w.node(2).d
	w.runUntil(time.Minute, "the new driver knows all ranges", w.allAsleep)
	d.cluster.quotas = []*metapb.Quota{{Prefix: []byte{0, 1}, LimitBytes: 1 << 20}}
	d.cluster.trackPrefixes()
	w.staysAsleep(time.Second)
	if u := d.Usage()[0]; !u.GetMeasured() || u.GetSizeBytes() != 20<<20 || u.GetLiveBytes() != 20<<20 {
		t.Fatal(u)
	}
}

func TestAnObsoleteReplicaIsWokenAlthoughRepliesAreLost(t *testing.T) {
	t.Parallel()
	w := asleep(t, 14, 3, 3)
	merged := proto.CloneOf(w.ranges[2].desc)
	merged.RangeId, merged.Generation = 99, 1
	n := w.node(3)
	n.marks[99] = markOf(merged, 1, 3, 0)
	// The first reply with the wake is dropped here.
	w.node(1).d.Report(w.now, &metapb.NodeReport{Node: n.desc, Marks: [][]byte{[]byte(n.marks[99])}})
	w.loseWakes = wakeRepeats - 2
	w.run(time.Minute)
	w.checkMarks()
	if left := w.node(1).d.cluster.nodes[3].marks.repeats; w.loseWakes > 0 || len(left) > 0 {
		t.Fatalf("%d more replies were to be lost, and %v are still to be woken", w.loseWakes, left)
	}
}

// dormantCluster returns a driver that has learned of dormant ranges from the first three nodes.
func dormantCluster(t testing.TB, nodes, ranges uint64) *denseCluster {
	dc := newDenseCluster(t, nodes)
	dc.learn(dc.markReports(ranges))
	for _, spare := range dc.heartbeats[denseNodes:] {
		dc.d.Report(0, &metapb.NodeReport{Node: spare.GetNode(), Full: true})
	}
	dc.runUntil(func() bool { return dc.d.cluster.nodes[1].phase == phaseStable })
	return dc
}

func TestANodeFailureCostsTheSameWithMoreDormantRanges(t *testing.T) {
	t.Parallel()
	cost := func(ranges uint64) (all []uint64) {
		dc := dormantCluster(t, denseNodes, ranges)
		c := dc.d.cluster
		for _, is := range []phase{phaseSuspect, phaseDead, phaseLive} {
			before := work(c)
			dc.down = 3 * uint64(boolToInt(is < phaseLive))
			dc.runUntil(func() bool { return c.nodes[3].phase == is })
			all = append(all, work(c)-before)
		}
		before := work(c)
		dc.heartbeats[2].Node = &metapb.NodeDescriptor{NodeId: 3, StoreId: 3, Life: 2, NewestVersion: newest}
		dc.learn(dc.markReports(ranges))
		dc.runUntil(func() bool { return true })
		verify(t, c)
		return append(all, work(c)-before)
	}
	if few, many := cost(30), cost(3000); !slices.Equal(few, many) {
		t.Fatalf("the work is %v with few ranges, and %v with many", few, many)
	}
}

func TestWakesArePacedAndRepeated(t *testing.T) {
	t.Parallel()
	const ranges = 5 * maxWakes
	dc := dormantCluster(t, denseNodes, ranges)
	dc.heartbeats[2].Node = &metapb.NodeDescriptor{NodeId: 3, StoreId: 3, Life: 2, NewestVersion: newest}
	dc.d.Report(dc.now, &metapb.NodeReport{Node: dc.heartbeats[2].Node, Full: true, WithMarks: true})
	dc.d.Step(dc.now)
	collect := func(limit *metapb.Dormancy) (all []uint64) {
		for range 10 {
			for _, r := range dc.heartbeats {
				wake := dc.d.Report(dc.now, &metapb.NodeReport{Node: r.Node, Dormancy: limit}).GetWake()
				if all = append(all, wake...); len(wake) > maxWakes {
					t.Fatalf("one reply wakes %d ranges", len(wake))
				}
			}
		}
		return slices.Sorted(slices.Values(all))
	}
	full := &metapb.Dormancy{Loaded: 1 << 20, Limit: 10}
	var slowly []uint64
	for len(slowly) < ranges {
		woken := collect(full)
		if len(woken) == 0 || len(woken) > len(dc.heartbeats)*dormant.SlowLoads {
			t.Fatalf("in one second, nodes far above their limit must wake %d ranges", len(woken))
		}
		slowly, dc.now = append(slowly, woken...), dc.now+time.Second
	}
	if slices.Sort(slowly); len(slices.Compact(slowly)) != ranges {
		t.Fatal("nodes far above their limit wake only some ranges")
	}
	dc.now += wakeAgainAfter
	for range 2 {
		if woken := collect(nil); len(woken) != ranges || len(slices.Compact(woken)) != ranges {
			t.Fatalf("a pass has %d wakes for %d ranges", len(woken), ranges)
		}
		for end := dc.now + wakeAgainAfter; dc.now < end; dc.now += time.Second {
			if dc.now+time.Second < end && len(collect(nil)) > 0 {
				t.Fatal("the next pass has begun too soon")
			}
		}
	}
}

func TestANewDriverLearnsFromMarksInAnyOrder(t *testing.T) {
	t.Parallel()
	desc := func(id, generation uint64, start, end string, nodes ...uint64) *metapb.RangeDescriptor {
		return &metapb.RangeDescriptor{RangeId: id, Generation: generation, Start: []byte(start),
			End: []byte(end), Replicas: voting(nodes...)}
	}
	left, right := desc(2, 5, "\x10", "\x20m", 1, 2, 3), desc(3, 5, "\x20m", "\x21", 3, 2, 1)
	type held struct {
		node, term uint64
		desc       *metapb.RangeDescriptor
	}
	all := []held{
		{1, 7, left}, {2, 7, left}, {3, 7, left}, {1, 3, right}, {2, 3, right},
		{3, 2, right}, // missed the last term
		{4, 4, desc(2, 2, "\x10", "\x21", 1, 2, 4)},  // missed its removal and the split
		{4, 1, desc(9, 1, "\x20x", "\x21", 1, 2, 4)}, // missed a merge
	}
	for seed := range seeds(100, 2000) {
		rand.New(rand.NewPCG(seed, 1)).Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
		dc := newDenseCluster(t, 4)
		woken := map[uint64][]uint64{}
		report := func(r *metapb.NodeReport) {
			n := r.GetNode().GetNodeId()
			woken[n] = slices.Compact(slices.Sorted(slices.Values(
				append(woken[n], dc.d.Report(0, r).GetWake()...))))
		}
		each := func(part uint32, more bool) {
			for _, r := range dc.heartbeats {
				report(&metapb.NodeReport{Node: r.Node, Full: true, WithMarks: true, Part: part, More: more})
			}
		}
		each(0, true)
		for _, h := range all {
			m := markOf(h.desc, h.term, 1, 9)
			report(&metapb.NodeReport{Node: dc.heartbeats[h.node-1].Node, AllMarks: [][]byte{[]byte(m)}})
			verify(t, dc.d.cluster)
		}
		each(1, false)
		verify(t, dc.d.cluster)
		report(dc.heartbeats[0])
		s := dc.d.Status(0)
		if s.GetRanges() != 2 || s.GetDormant() != 2 || s.GetNodes()[2].GetUnconfirmed() != 1 ||
			!slices.Contains(woken[1], 3) || !slices.Equal(woken[4], []uint64{2, 9}) {
			t.Fatalf("seed %d: wakes %v, %v", seed, woken, s)
		}
	}
}

// checkOneStaleMark gives a driver one replica's mark of an unknown range. The range may since have
// moved to n4, so it is not healthy, and n4 is not known to be empty.
func checkOneStaleMark(t *testing.T) error {
	dc := newDenseCluster(t, 4)
	for _, r := range dc.heartbeats {
		dc.d.Report(0, &metapb.NodeReport{Node: r.GetNode(), Full: true})
	}
	c := dc.d.cluster
	dc.runUntil(func() bool { return c.nodes[1].phase == phaseStable })
	dc.d.storeMembership(4, memberDecommissioning, func(error) {})
	d := &metapb.RangeDescriptor{RangeId: 2, Generation: 1, Start: []byte{0x10}, End: []byte{0x21},
		Replicas: voting(1, 2, 3)}
	report := func(n int, term uint64) {
		m := [][]byte{[]byte(markOf(d, term, 1, 9))}
		dc.d.Report(dc.now, &metapb.NodeReport{Node: dc.heartbeats[n-1].GetNode(), Marks: m})
		dc.step()
	}
	for term := range uint64(2) {
		report(1, term+1)
		if s := dc.d.Status(dc.now); s.GetDormant() > 0 || s.GetLeaderless() != 1 || c.nodes[4].gone() {
			return fmt.Errorf("after one mark: %v", s)
		}
	}
	if report(2, 2); !c.nodes[4].gone() {
		t.Errorf("after a majority of marks: %v", dc.d.Status(dc.now))
	}
	return nil
}

func TestOneStaleMarkNeitherMakesARangeHealthyNorEndsADecommission(t *testing.T) {
	t.Parallel()
	if err := checkOneStaleMark(t); err != nil {
		t.Fatal(err)
	}
}

// checkRestartWithoutMarks restarts a node on a disk that has lost its marks.
func checkRestartWithoutMarks(t *testing.T) (err error) {
	dc := dormantCluster(t, denseNodes, 6)
	restarted := &metapb.NodeDescriptor{NodeId: 3, StoreId: 3, Life: 2, NewestVersion: newest}
	for part := range uint32(2) {
		dc.d.Report(dc.now, &metapb.NodeReport{
			Node: restarted, Full: true, WithMarks: true, Part: part, More: part == 0,
		})
		if s := dc.d.Status(dc.now); s.GetTolerates() > 0 {
			err = errors.Join(err, fmt.Errorf("after part %d: %v", part, s))
		}
	}
	return err
}

func TestMarksThatARestartHasLostDoNotCount(t *testing.T) {
	t.Parallel()
	if err := checkRestartWithoutMarks(t); err != nil {
		t.Fatal(err)
	}
}

func TestAFoldedListHasOneDormantRangeOfEachSet(t *testing.T) {
	t.Parallel()
	dc := dormantCluster(t, denseNodes, 30)
	for i := range uint64(2) {
		f := benchReport(denseNodes, 10+3*i, 1, 2)
		dc.d.Report(dc.now, &metapb.NodeReport{Node: dc.heartbeats[0].Node, Facts: []*metapb.RangeFact{f}})
	}
	list := func() *adminpb.ListRangesReply {
		return dc.d.List(&adminpb.ListRangesRequest{Start: []byte{0x10}, FoldDormant: true})
	}
	if got := list(); len(got.GetRanges()) != denseNodes+2 || got.GetFolded().GetGap() ||
		string(got.GetFolded().GetEnd()) != "\x21" {
		t.Fatal(got)
	}
	if dc.d.cluster.evict(dc.d.cluster.dir.byID[20]); !list().GetFolded().GetGap() {
		t.Fatal("a gap among the omitted ranges is not reported")
	}
}

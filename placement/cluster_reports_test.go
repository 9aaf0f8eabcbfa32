package placement

import (
	"cmp"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func rangeReport(generation, term, leader uint64) *metapb.RangeFact {
	return &metapb.RangeFact{LeaderNode: leader, Term: term, Descriptor_: &metapb.RangeDescriptor{
		RangeId: 7, Start: []byte{0x20}, End: []byte{0x21}, Generation: generation,
		Replicas: []*metapb.Replica{voter(1, 1), voter(2, 2), voter(3, 3)}}}
}

func TestANewDriverRequestsAFewFullReportsAtATime(t *testing.T) {
	t.Parallel()
	const nodes, leaders, atOnce = 200, 1024, maxRequestedRanges / 1024
	d := NewDriver(Config{Self: 1, ClusterID: 7, KV: newMemKV()})
	d.SetActive(true, 0)
	report := func(now time.Duration, n uint64, full bool) bool {
		return d.Report(now, &metapb.NodeReport{
			Node: &metapb.NodeDescriptor{NodeId: n, StoreId: n,
				NewestVersion: newest}, Leaders: leaders, Full: full,
		}).GetWantFull()
	}
	heartbeats := func(now time.Duration, from uint64) (asked []uint64) {
		for n := from; n <= nodes; n++ {
			if report(now, n, false) {
				asked = append(asked, n)
			}
		}
		return asked
	}
	if asked := heartbeats(0, 1); len(asked) != atOnce {
		t.Fatalf("asked %v", asked)
	}
	report(0, 1, true)
	if asked := heartbeats(0, 1); len(asked) != atOnce || asked[0] != 2 {
		t.Errorf("after one report, asked %v", asked)
	}
	const rest = atOnce + 2 // the nodes that were asked have died
	if asked := heartbeats(fullReportTimeout, rest); len(asked) != atOnce || asked[0] != rest {
		t.Errorf("after the timeout, asked %v", asked)
	}
}

func TestLeaderFollowsTerm(t *testing.T) {
	t.Parallel()
	for _, s := range []struct {
		story  string
		facts  []*metapb.RangeFact
		disown bool // node 1 sends an empty full report before the last range report
		leader ids.NodeID
		gen    ids.Generation
	}{
		{"a newer term", []*metapb.RangeFact{rangeReport(3, 5, 1), rangeReport(3, 6, 2)}, false, 2, 3},
		{"an older term", []*metapb.RangeFact{rangeReport(3, 5, 1), rangeReport(3, 4, 2)}, false, 1, 3},
		{"a newer term with an older descriptor", []*metapb.RangeFact{rangeReport(3, 5, 1),
			rangeReport(2, 6, 2)}, false, 2, 3},
		{"an older term with a newer descriptor", []*metapb.RangeFact{rangeReport(3, 5, 1),
			rangeReport(4, 4, 2)}, false, 1, 4},
		{"a second leader of one term", []*metapb.RangeFact{rangeReport(3, 5, 1), rangeReport(3, 5, 2)},
			false, 1, 3},
		{"a full report omits the range", []*metapb.RangeFact{rangeReport(3, 5, 1), rangeReport(3, 4, 1)}, true, 0, 3},
		{"a stale report follows the full report", []*metapb.RangeFact{rangeReport(3, 5, 1), rangeReport(2, 5, 1)}, true, 0, 3},
		{"a current report follows the full report", []*metapb.RangeFact{rangeReport(3, 5, 1), rangeReport(3, 5, 1)}, true,
			1, 3},
		{"the leader defaults to the sender", []*metapb.RangeFact{rangeReport(3, 5, 0)}, false, 1, 3},
	} {
		d := activeDriver(t, newMemKV())
		for i, f := range s.facts {
			if s.disown && i == len(s.facts)-1 {
				d.Report(0, &metapb.NodeReport{Full: true, Node: &metapb.NodeDescriptor{NodeId: 1,
					NewestVersion: newest}})
				if d.Range(7).GetLeaderNode() != 0 {
					t.Errorf("%s: still led by a node whose full report omits the range", s.story)
				}
			}
			from := max(1, f.GetLeaderNode())
			d.Report(0, &metapb.NodeReport{Node: &metapb.NodeDescriptor{NodeId: from, NewestVersion: newest},
				Facts: []*metapb.RangeFact{f}})
		}
		r := d.cluster.dir.byID[7]
		if r.leader != s.leader || r.generation() != s.gen {
			t.Errorf("%s: leader %v generation %d", s.story, r.leader, r.generation())
		}
		verify(t, d.cluster)
	}
}

func TestSuspectLeaderCountsAsLeaderless(t *testing.T) {
	t.Parallel()
	w := grown(t, 20, 5, 3)
	d := w.node(w.driver).d
	c := d.cluster
	if leaderless, _ := c.leaderless(); leaderless != 0 {
		t.Fatal("not idle")
	}
	led := c.nodes[3].leads.Len()
	c.nodes[3].lastReport = w.now - defaults.SuspectAfter - tick
	c.nextPhase = 0
	if s := d.Status(w.now + 2*tick); int(s.GetLeaderless()) != led || led == 0 {
		t.Fatalf("%d ranges without a leader, want %d", s.GetLeaderless(), led)
	}
	// The node was only slow, but its reports may have been lost.
	reply := d.Report(w.now+3*tick, &metapb.NodeReport{Node: w.node(3).desc, Leaders: uint32(led)})
	if s := d.Status(w.now + 3*tick); s.GetLeaderless() != 0 || !reply.GetWantFull() {
		t.Fatalf("%v %v", s, reply)
	}
}

func TestCountMismatchRequestsFullReport(t *testing.T) {
	t.Parallel()
	d := activeDriver(t, newMemKV())
	a, _ := join(t, d, joining(100))
	desc := joining(100).GetNode()
	desc.NodeId = a.GetNodeId()
	d.Report(0, &metapb.NodeReport{Node: desc, Full: true})
	asked := 0
	for now := time.Second; now <= 2*recountAfter; now += time.Second {
		r := &metapb.NodeReport{Node: desc, Leaders: 1, Full: asked > 0}
		if d.Report(now, r).GetWantFull() {
			asked++
			if now < recountAfter {
				t.Fatalf("full report requested after %v", now)
			}
		}
	}
	if asked != 2 {
		t.Fatalf("full report requested %d times", asked)
	}
}

func TestNoPlanningBeforeFullReports(t *testing.T) {
	t.Parallel()
	w := grown(t, 21, 30, 3)
	w.moveDriver(2)
	d := w.node(2).d
	w.node(1).full = true
	w.node(2).full = true
	for now := w.now; now < w.now+30*time.Second; now += tick {
		for _, n := range w.nodes[:2] {
			msg := &metapb.NodeReport{Node: n.desc, Full: true}
			for _, r := range w.ranges {
				if r.leader == n.id {
					msg.Facts = append(msg.Facts, &metapb.RangeFact{Descriptor_: r.desc,
						LeaderNode: uint64(n.id), Term: r.term})
				}
			}
			d.Report(now, msg)
		}
		d.Report(now, &metapb.NodeReport{Node: w.node(3).desc}) // live, but no full report yet
		d.Step(now)
		if d.planning || d.cluster.ops.Len() != 0 {
			t.Fatal("planned before all full reports arrived")
		}
	}
}

func TestNewDriverWaitsForElection(t *testing.T) {
	t.Parallel()
	w := grown(t, 22, 5, 3)
	w.moveDriver(2)
	d, began := w.node(2).d, w.now
	tell := func(now time.Duration) bool { // report everything except the leaderless range
		for _, n := range w.nodes {
			msg := &metapb.NodeReport{Node: n.desc, Full: true}
			for _, r := range w.ranges {
				if r.leader == n.id && r.desc.GetRangeId() != 3 {
					msg.Facts = append(msg.Facts, &metapb.RangeFact{Descriptor_: r.desc,
						LeaderNode: uint64(n.id), Term: r.term})
				}
			}
			d.Report(now, msg)
		}
		d.Step(now)
		return d.Status(now).GetCollecting()
	}
	if !tell(began+time.Second) || !d.planning {
		t.Fatal("a list of ranges would have a gap right after the driver changed")
	}
	if tell(began + 2*defaults.SuspectAfter) {
		t.Fatal("the driver waits forever for a leaderless range")
	}
}

func TestRangeBackoffGrows(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 22, 1)
	w.run(2 * time.Second)
	w.join().noSnaps = true
	w.join().noSnaps = true
	d := w.node(1).d
	begun := 0
	var last *operator
	var failedAt, pauses []time.Duration
	for end := w.now + time.Hour; w.now < end; w.now += tick {
		w.step()
		op := d.cluster.opByRange[2]
		ok := op != nil
		switch {
		case ok && last == nil:
			begun++
			if len(failedAt) > 0 {
				pauses = append(pauses, w.now-failedAt[len(failedAt)-1])
			}
		case !ok && last != nil:
			failedAt = append(failedAt, w.now)
		}
		last = op
	}
	if len(pauses) < 5 {
		t.Fatalf("backoffs %v", pauses)
	}
	for i, p := range pauses {
		if lowest := baseCooldown << min(i, maxCooldownDoublings); p < lowest || p > lowest+time.Second {
			t.Fatalf("backoff %d lasted %v, want %v: %v", i, p, lowest, pauses)
		}
	}
}

func TestFullReportDropsLeadersOnlyWhenComplete(t *testing.T) {
	t.Parallel()
	d := activeDriver(t, newMemKV())
	a, _ := join(t, d, joining(100))
	desc := joining(100).GetNode()
	desc.NodeId = a.GetNodeId()
	rangeReport := func(id uint64) *metapb.RangeFact {
		key := func(i uint64) []byte { return []byte{0x20, byte(i)} }
		return &metapb.RangeFact{Term: 6, LeaderNode: desc.GetNodeId(),
			Descriptor_: &metapb.RangeDescriptor{RangeId: id, Start: key(id), End: key(id + 1),
				Generation: 1, Replicas: []*metapb.Replica{{NodeId: 1, ReplicaId: 1}}}}
	}
	led := func() int { return d.cluster.nodes[ids.NodeID(desc.GetNodeId())].leads.Len() }
	report := func(part uint32, more bool, ids ...uint64) bool {
		r := &metapb.NodeReport{Node: desc, Full: true, Part: part, More: more, Leaders: 3}
		for _, id := range ids {
			r.Facts = append(r.Facts, rangeReport(id))
		}
		return d.Report(0, r).GetWantFull()
	}
	if report(0, false, 2, 3, 4) || led() != 3 {
		t.Fatalf("leads %d ranges after a single-part report", led())
	}
	report(0, true, 2)
	if report(1, true, 5); led() != 4 {
		t.Fatalf("leads %d ranges while the report is incomplete, want 4", led())
	}
	if report(2, false); led() != 2 {
		t.Fatalf("leads %d ranges, want the 2 in the report", led())
	}
	// A part is missing, or the report started before this tenure.
	report(0, true, 2)
	if report(2, false, 6); led() != 3 {
		t.Fatalf("an incomplete report dropped leaders: leads %d ranges", led())
	}
}

// A scan's read timestamp is propagated to all nodes until the node running the scan releases it or
// dies.
func TestOldestReadTimestampIsHeld(t *testing.T) {
	t.Parallel()
	l := newLab(t, 1, 3)
	say := func(id int, held uint64) {
		n := l.c.nodes[l.c.order[id]]
		l.c.recordReport(n, &metapb.NodeReport{Node: n.desc, Holds: []*metapb.ScanHold{{Timestamp: held}},
			UptimeSeconds: l.c.now.Seconds()})
	}
	want := func(held hlc.Timestamp, after time.Duration) {
		t.Helper()
		l.c.now += after
		for _, n := range l.c.nodes {
			l.c.updatePhase(n)
		}
		var got hlc.Timestamp
		for _, h := range l.c.scanHolds() {
			at := hlc.Timestamp(h.GetTimestamp())
			got = min(cmp.Or(got, at), at)
		}
		if got != held {
			t.Errorf("held timestamp is %d, want %d", got, held)
		}
	}
	want(0, time.Second)
	say(0, 70)
	say(1, 50)
	want(50, time.Second)
	say(1, 90)
	want(70, time.Second)
	say(1, 90)
	want(70, 2*time.Second) // n1 is silent
	for range 10 {
		say(1, 90)
		l.c.now += time.Minute
	}
	want(90, 0)
	say(1, 0)
	want(0, time.Second)
}

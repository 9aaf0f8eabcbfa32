package placement

import (
	"slices"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// The test compares the driver's answer with the true ranges, while their reports are late or lost.
func TestQuorumsHoldWhileTheClusterGrowsAndNodesFail(t *testing.T) {
	t.Parallel()
	for seed := range seeds(2, 10) {
		w := newWorld(t, seed, 11)
		w.loss = 0.2
		run := func(d time.Duration) (listed, spare int) {
			for range d / tick {
				w.run(tick)
				var nodes []ids.NodeID
				nodes, spare = w.node(w.driver).d.Quorums()
				listed = len(nodes)
				for _, r := range w.ranges {
					voters := r.voters()
					unlisted := func(n uint64) bool { return !slices.Contains(nodes, ids.NodeID(n)) }
					if listed > 0 && (len(voters)/2+1 <= spare || slices.ContainsFunc(voters, unlisted)) {
						t.Fatalf("the driver can spare %d of %v, but a range has the voters %v", spare, nodes, voters)
					}
				}
			}
			return listed, spare
		}
		expect := func(d time.Duration, wantListed, wantSpare int) {
			t.Helper()
			if listed, spare := run(d); listed != wantListed || spare != wantSpare {
				t.Fatalf("the driver can spare %d of %d nodes, want %d of %d", spare, listed, wantSpare, wantListed)
			}
		}
		expect(10*time.Second, 1, 0)
		for range 4 {
			w.join()
		}
		expect(2*time.Minute, 5, 1)
		w.moveDriver(2)
		if nodes, _ := w.node(2).d.Quorums(); nodes != nil {
			t.Errorf("a driver without reports listed %v", nodes)
		}
		w.node(3).up = false
		expect(30*time.Second, 5, 1)
		expect(3*time.Minute, 4, 1) // its replicas have been replaced
	}
}

// A range has shrunk to one voter, whose node the new driver cannot reach. A former leader returns
// from a partition, and delivers the report that it had queued.
func TestQuorumsIgnoreADeposedLeadersDescriptor(t *testing.T) {
	t.Parallel()
	for name, outage := range map[string]time.Duration{"suspect": 10 * time.Second, "dead": 2 * time.Minute} {
		w := newWorld(t, 1, 3)
		for range 4 {
			w.join()
		}
		w.runUntil(time.Minute, "three voters", w.allHave(3))
		r := w.ranges[2]
		stale := &metapb.RangeFact{LeaderNode: 1, Term: r.term, Descriptor_: &metapb.RangeDescriptor{
			RangeId: 2, Start: r.desc.Start, End: r.desc.End, Generation: r.desc.Generation, NextReplicaId: 4,
			Replicas: []*metapb.Replica{voter(1, 1), voter(2, 2), voter(3, 3)},
		}}
		r.desc = &metapb.RangeDescriptor{
			RangeId: 2, Start: r.desc.Start, End: r.desc.End, Generation: r.desc.Generation + 9,
			Replicas: []*metapb.Replica{voter(5, 4)}, NextReplicaId: 5,
		}
		r.leader, r.term, w.node(5).up = 5, r.term+1, false
		w.moveDriver(2)
		w.run(outage)
		d := w.node(2).d
		counted := uint32(d.cluster.node(1).leads.Len() + 1) // after a pause, it would still count it
		d.Report(w.now, &metapb.NodeReport{
			Node: w.node(1).desc, Facts: []*metapb.RangeFact{stale}, Leaders: counted,
		})
		for i := range 2 * recountAfter / tick {
			if i == 2*confirmAfter/tick { // it has won another election, and not reported that yet
				d.Report(w.now, &metapb.NodeReport{Node: w.node(1).desc, Leaders: counted})
			}
			if nodes, spare := d.Quorums(); spare > 0 || !slices.Contains(nodes, 5) {
				t.Fatalf("%s: the driver can spare %d of %v, but a range's only voter is on n5", name, spare, nodes)
			}
			w.run(tick)
		}
		w.node(5).up = true
		w.runUntil(time.Minute, "a spare node", func() bool { _, spare := d.Quorums(); return spare == 1 })
	}
}

func TestQuorumsSpareADeadDriverSoonAfterItsFailover(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1, 11)
	for range 4 {
		w.join()
	}
	w.run(2 * time.Minute)
	w.node(1).up = false
	w.moveDriver(2)
	w.runUntil(2*confirmAfter, "a spare node", func() bool {
		_, spare := w.node(2).d.Quorums()
		return spare == 1
	})
}

package ranges

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// dormancyRules maps planted bugs to scenarios that report whether they have done harm. Random runs
// of the simulator reach these rarely or never.
func dormancyRules() map[canary.Bug]func(*testing.T) bool {
	return map[canary.Bug]func(*testing.T) bool{
		canary.LeaseOutlivesNotice: readsUnderEndedLease,
		canary.UnloadedStillServes: readsBelowSuccessorsThreshold,
		canary.SnapshotIgnoresMark: snapshotOverlapsMark,
		canary.DormantLeftAbsent:   dormantLeftCountsAsAbsent,
	}
}

func TestRulesOfDormancyHold(t *testing.T) {
	t.Parallel()
	for bug, harmed := range dormancyRules() {
		t.Run(string(bug), func(t *testing.T) {
			t.Parallel()
			if harmed(t) {
				t.Error("the rule is broken")
			}
		})
	}
}

// useRealLeases makes reads depend on the leases of package multiraft.
func (w *world) useRealLeases() {
	w.lease = func(_ *node, r *Replica, term ids.Term, ts hlc.Timestamp) multiraft.LeaseState {
		return r.group().Lease(term, ts)
	}
}

// A get pauses before it has a timestamp. Its range sleeps, and another node wakes it and writes.
func readsUnderEndedLease(t *testing.T) bool {
	w := withLimits(t, nil)
	w.useRealLeases()
	old := w.leader(2)
	old.put("k", "old")
	resume := old.pauseBefore("fix")
	get := old.start(&kv.Request{Verb: kv.VerbScan, Key: key("k"), End: key("l")})
	w.sleep(2)
	w.drop = func(_, to ids.NodeID, m *multiraft.Message) bool { return to == old.id && m.Range == 2 }
	written := w.nodes[old.id%3+1].put("k", "new")
	w.tick(1)
	resume()
	w.runUntilIdle()
	return get.resp.Code == kv.CodeOK && get.resp.Timestamp >= written &&
		string(get.resp.Rows[0].Value) == "old"
}

// A get pauses before it opens its iterator. Its range sleeps and wakes, and the replica's successor
// collects the version that the get must return.
func readsBelowSuccessorsThreshold(t *testing.T) bool {
	w := withLimits(t, func(c *Config) { c.GCWindow = 5 * time.Second })
	w.useRealLeases()
	l := w.leader(2)
	l.put("k", "old")
	resume := l.pauseBefore("iterator")
	get := l.start(&kv.Request{Verb: kv.VerbGet, Key: key("k")})
	w.sleep(2)
	l.put("k", "new")
	if w.live(15); w.storedStats(2).Versions != 1 {
		t.Fatal("the old version was not collected")
	}
	resume()
	w.runUntilIdle()
	return get.resp.Code == kv.CodeNotFound
}

// A node misses a split because its replica stays dormant, and gets a snapshot of the right half.
func snapshotOverlapsMark(t *testing.T) bool {
	w := withLimits(t, nil)
	w.sleep(2)
	_, behind := w.wakeWithout(2)
	snaps := w.snaps
	_, d := w.split(2, "m")
	right := ids.RangeID(d.GetRangeId())
	for i := 0; w.snaps == snaps; i++ {
		if w.tick(1); i == 200 {
			t.Fatal("no snapshot was sent")
		}
	}
	x := behind.table.loaded(right)
	return x != nil && x.state.Load().initialized()
}

// A frozen right half must outlast a left half that has yet to absorb it. A merge begins only if all
// replicas of the left half are loaded, so only a disk rollback can leave such a mark.
func dormantLeftCountsAsAbsent(t *testing.T) bool {
	w := withLimits(t, nil)
	generation := w.descriptor(2).GetGeneration()
	w.sleep(2)
	table := w.nodes[1].table
	return !table.awaitsAbsorb(&metapb.MergeMark{RangeId: 2, Generation: generation + 1}) ||
		table.awaitsAbsorb(&metapb.MergeMark{RangeId: 2, Generation: generation - 1})
}

package ranges

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/store/keys"
)

// withAbsentVoter returns a cluster at a version, whose range 2 slept before node 3 crashed.
func withAbsentVoter(t *testing.T, v version.Cluster, prepare func(*world)) *world {
	w := withLimits(t, nil)
	w.raise(v, 1, 2, 3)
	if prepare != nil {
		prepare(w)
	}
	w.sleep(2)
	w.nodes[3].crash()
	return w
}

func (w *world) raise(v version.Cluster, nodes ...ids.NodeID) {
	for _, n := range nodes {
		must(w.t, w.nodes[n].store.Identity().Raise(v))
	}
}

// wakeOn wakes a range on a node, which must become its leader.
func (w *world) wakeOn(n ids.NodeID, id ids.RangeID) *node {
	w.t.Helper()
	w.nodes[n].table.replica(id)
	if w.leader(id).id != n {
		w.transfer(id, n)
	}
	return w.nodes[n]
}

// sleepWithoutThird waits until the ranges are dormant on nodes 1 and 2.
func (w *world) sleepWithoutThird(list ...ids.RangeID) {
	w.t.Helper()
	for _, id := range list {
		for i := 0; w.marksOf(id) != 2; i++ {
			if w.live(1); i == 10 {
				w.t.Fatalf("%v is dormant on %d nodes", id, w.marksOf(id))
			}
		}
	}
}

// restartBoth restarts nodes 1 and 2, which lose nothing.
func (w *world) restartBoth() {
	for _, n := range w.nodes[1:3] {
		must(w.t, n.store.Flush())
		n.close()
		n.restart()
	}
}

// catchUpThird restarts node 3, and lets a leader catch it up without a snapshot.
func (w *world) catchUpThird(leader ids.NodeID, id ids.RangeID) {
	w.t.Helper()
	w.noSnaps = true
	w.nodes[3].restart()
	w.tick(20)
	w.wakeOn(leader, id)
	w.sleep(id) // the leader waits for all voters that are present
	mine, theirs := w.nodes[3].table.MarkOf(id), w.nodes[leader].table.MarkOf(id)
	if mine.Header().Index != theirs.Header().Index {
		w.t.Fatalf("node 3 is behind in %v", id)
	}
	w.noSnaps = false
}

// logBytes returns the size of a dormant replica's log.
func (n *node) logBytes(id ids.RangeID) int64 { return n.store.Log().Release(id).Bytes }

func TestADormantRangeCatchesUpAVoterFromItsLog(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		version  version.Cluster
		leader   ids.NodeID
		restarts bool
	}{
		{version.DormantLogs, 1, false}, {version.DormantLogs, 2, false},
		{version.DormantLogs, 2, true}, {version.Oldest, 2, false}, {version.Oldest, 1, true},
	} {
		t.Run(fmt.Sprintf("%+v", c), func(t *testing.T) {
			t.Parallel()
			w := withAbsentVoter(t, c.version, nil)
			for i := range 3 { // only the first leader could have known what node 3 has
				w.wakeOn(1, 2).put(fmt.Sprint("k", i), "v")
				w.sleepWithoutThird(2)
			}
			if c.restarts {
				// The previous release would never free the entries of a marked replica.
				if w.restartBoth(); (w.marksOf(2) > 0) != (c.version >= version.DormantLogs) {
					t.Errorf("%d marks were on disk", w.marksOf(2))
				}
			}
			w.catchUpThird(c.leader, 2)
			for _, n := range w.nodes[1:] {
				if size := n.logBytes(2); size > 0 {
					t.Errorf("node %v keeps %d bytes that nobody needs", n, size)
				}
			}
		})
	}
}

// A leader that has seen the voter leave keeps only what it lacks, and so do its followers.
func TestADormantLogBeginsWhereTheAbsentVoterLeft(t *testing.T) {
	t.Parallel()
	w := withLimits(t, nil)
	w.transfer(2, 1)
	w.nodes[1].put("seen", strings.Repeat("v", 10_000))
	w.nodes[3].crash()
	w.nodes[1].put("missed", strings.Repeat("v", 1000))
	w.limits = map[ids.NodeID]int{1: 0, 2: 0}
	w.sleepWithoutThird(2)
	for _, n := range w.nodes[1:3] {
		size := n.logBytes(2)
		if size < 1000 || size > 2000 {
			t.Errorf("node %v keeps %d bytes", n, size)
		}
		var shown *adminpb.ReplicaInfo
		n.table.Describe(2, func(r *adminpb.ReplicaInfo, _ *adminpb.RangeInfo, _ bool) { shown = r })
		if w.runUntilIdle(); shown.LogBytes != size || shown.FirstIndex > shown.LastIndex {
			t.Errorf("node %v keeps %d bytes, but shows %v", n, size, shown)
		}
	}
}

// The ranges stay dormant while other writes fill the journal. The tiny log of a large range is
// rewritten, and the others expire.
func TestDormantLogsStayWithinTheBudgetOfTheJournal(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		version version.Cluster
		event   func(*world)
	}{
		"undisturbed":     {version.DormantLogs, func(*world) {}},
		"restart":         {version.DormantLogs, (*world).restartBoth},
		"damaged entry":   {version.DormantLogs, func(w *world) { w.nodes[1].damageJournal("missed") }},
		"before finalize": {version.Oldest, func(*world) {}},
		"finalize":        {version.Oldest, func(w *world) { w.raise(version.DormantLogs, 1, 2) }},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var small, busy ids.RangeID
			value := strings.Repeat("v", 50<<10)
			w := withAbsentVoter(t, c.version, func(w *world) {
				list := w.splitAll("m", "x")
				small, busy = list[0], list[1]
				for i := range 24 {
					w.leader(2).put(fmt.Sprint("a", i), value)
				}
			})
			w.wakeOn(1, 2).put("b", "missed")
			w.wakeOn(1, small).put("m", value)
			w.sleepWithoutThird(2, small, busy)
			c.event(w)
			l := w.wakeOn(1, busy)
			loads := w.loads()
			for i := range 120 {
				if l.put("x", value); i%4 == 3 {
					w.trimJournals()
				}
			}
			for _, n := range w.nodes[1:3] {
				if size := n.journalBytes(); size > n.store.JournalBudget()*9/8 || n.logBytes(small) > 0 {
					t.Errorf("node %v has a journal of %d bytes, with %d of %v", n, size, n.logBytes(small), small)
				}
				// Nothing limits the number of replicas without a log, so a restart must not load them.
				if !n.hasStoredMark(small) {
					t.Errorf("node %v has not stored the mark of %v", n, small)
				}
			}
			if w.loads() != loads {
				t.Errorf("trimming loaded %d replicas", w.loads()-loads)
			}
			w.sleepWithoutThird(busy)
			w.catchUpThird(2, 2)
			w.wakeOn(1, small)
			w.sleep(small)
		})
	}
}

func (n *node) hasStoredMark(id ids.RangeID) bool {
	_, closer, err := n.store.State().DB().Get(keys.Range(id, keys.RangeMark))
	return err == nil && closer.Close() == nil
}

// trimJournals does a node's periodic work on the journal.
func (w *world) trimJournals() {
	for _, n := range w.nodes[1:3] {
		must(w.t, errors.Join(n.store.Flush(), n.store.DeleteObsoleteSegments()))
		n.host.RewriteOldEntries()
	}
	w.runUntilIdle()
}

// damageJournal overwrites a text wherever the journal has it.
func (n *node) damageJournal(text string) {
	t := n.w.t
	must(t, n.store.Flush())
	names, err := n.fs.List("data/journal")
	must(t, err)
	for _, name := range names {
		f, err := n.fs.OpenReadWrite("data/journal/"+name, vfs.WriteCategoryUnspecified)
		must(t, err)
		data, err := io.ReadAll(f)
		must(t, err)
		_, err = f.WriteAt(bytes.ReplaceAll(data, []byte(text), make([]byte, len(text))), 0)
		must(t, errors.Join(err, f.Close()))
	}
}

func (n *node) journalBytes() (sum int64) {
	names, err := n.fs.List("data/journal")
	must(n.w.t, err)
	for _, name := range names {
		info, err := n.fs.Stat("data/journal/" + name)
		must(n.w.t, err)
		sum += info.Size()
	}
	return sum
}

// Before the upgrade is finalized, a restart loads every replica that has kept entries.
func TestTheNumberOfDormantLogsIsLimited(t *testing.T) {
	t.Parallel()
	const limit = 16 // in a simulated store
	var all []ids.RangeID
	w := withAbsentVoter(t, version.Oldest, func(w *world) {
		all = w.splitAll(strings.Split("abcdefghijklmnopqrst", "")...)
	})
	for _, id := range all {
		w.wakeOn(1, id)
	}
	w.sleepWithoutThird(all...)
	w.restartBoth()
	if loaded := w.nodes[2].table.loadedCount() - 1; loaded != limit { // without range 1
		t.Errorf("%d of %d replicas kept their entries", loaded, len(all))
	}
}

// RetainFor is zero here, so an absent node counts as dead at once.
func TestADormantRangeDropsALongLogForADeadNode(t *testing.T) {
	t.Parallel()
	w := withAbsentVoter(t, version.DormantLogs, nil)
	for round := range 3 {
		l := w.wakeOn(1, 2)
		for range 30 {
			l.put("k", "v")
		}
		w.sleepWithoutThird(2)
		for _, n := range w.nodes[1:3] {
			if size := n.logBytes(2); (size > 0) != (round < 2) {
				t.Errorf("after round %d, node %v keeps %d bytes", round, n, size)
			}
		}
	}
}

//go:build canary

package ranges

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/invariant"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/logentry"
)

// Each planted bug is detected by a small scenario. Not parallel: the planted bug is a global
// variable. Run with: go test -tags canary -run TestPlanted ./ranges
func TestPlantedBugsShow(t *testing.T) {
	all := append(append(plantedWrites(), plantedReads()...), plantedLeases()...)
	all = append(append(all, plantedMerges()...), plantedTxns()...)
	all = append(append(all, plantedBlindPuts()...), plantedGC()...)
	for _, c := range all {
		canary.Plant(c.bug)
		if !c.detected(t) {
			t.Errorf("%s was not detected", c.bug)
		}
		canary.Plant("")
	}
}

type plantedCase struct {
	bug   canary.Bug
	shows func(t *testing.T) bool
}

// detected reports whether the scenario has a wrong result, or an assertion stops it before that.
func (c plantedCase) detected(t *testing.T) (found bool) {
	defer func() {
		switch p := recover().(type) {
		case nil:
		case invariant.Violation:
			t.Logf("%s: %v", c.bug, p)
			found = true
		default:
			panic(p)
		}
	}()
	return c.shows(t)
}

func plantedWrites() []plantedCase {
	return []plantedCase{
		{canary.RetryTwice, func(t *testing.T) bool {
			n := oneNode(t, nil).nodes[1]
			req := n.putRequest("k", "v")
			return n.do(req).Timestamp != n.do(req).Timestamp
		}},
		{canary.NoLatchWait, func(t *testing.T) bool {
			w := oneNode(t, nil)
			n := w.nodes[1]
			won := 0
			for i := range 2 {
				n.table.Submit(&kv.Request{
					Verb: kv.VerbCompareAndSwap, Key: key("k"), Value: []byte{byte(i)},
					Expect: kv.ExpectAbsent, Identity: n.identity(),
				}, func(r *kv.Response) {
					if r.Code == kv.CodeOK {
						won++
					}
				})
			}
			w.runUntilIdle()
			return won == 2
		}},
	}
}

func plantedGC() []plantedCase {
	return []plantedCase{
		{canary.GCUnlatchedTombstones, putLostToGC},
		{canary.GCPassesSplit, func(t *testing.T) bool {
			w, right := splitDuringGC(t)
			return w.stats(2).Versions+w.stats(right).Versions == 2 && w.stats(right).Versions != 1
		}},
	}
}

func plantedReads() []plantedCase {
	return []plantedCase{
		{canary.CountsFailedWrite, func(t *testing.T) bool {
			return newCountedSpace(t).countAfterRefusedCreation() != 0
		}},
		{canary.SkipBoundsRecheck, func(t *testing.T) bool {
			w := oneNode(t, nil)
			n := w.nodes[1]
			n.put("m", "v")
			n.holdJobs = true
			get := n.start(&kv.Request{Verb: kv.VerbGet, Key: key("m")})
			w.runUntilIdle()
			held := n.jobs
			n.jobs, n.holdJobs = nil, false
			w.split(2, "k")
			for _, job := range held {
				job()
			}
			return get.resp.Code == kv.CodeOK
		}},
		{canary.NoTombstone, func(t *testing.T) bool {
			w := oneNode(t, nil)
			n := w.nodes[1]
			n.table.destroy(n.table.replica(2), 5)
			w.runUntilIdle()
			next, err := n.store.Log().Tombstone(2)
			must(t, err)
			return next == 0
		}},
		{canary.ForeignTerm, func(t *testing.T) bool {
			d := &state{}
			h := logentry.Header{Kind: logentry.Write, Term: 1}
			return d.accepts(h, 2, canary.On(canary.ForeignTerm))
		}},
		{canary.WatchResumesHigh, func(t *testing.T) bool {
			w := oneNode(t, nil)
			w.lease = leased
			n := w.nodes[1]
			first := n.put("a", "1")
			if n.put("a", "2") != first+1 {
				t.Fatal("the test clock advanced")
			}
			x := w.watch("a", "z", first)
			x.read(10)
			w.runUntilIdle()
			x.read(10)
			return len(x.pieces[0].got) == 0
		}},
		{canary.TailForgetsFlight, func(t *testing.T) bool {
			w := threeNodes(t, nil)
			w.lease = trueLease
			return passedAWriteInFlight(w)
		}},
		{canary.StaleReadIndex, func(t *testing.T) bool {
			w := threeNodes(t, nil)
			l := w.leader(2)
			l.put("k", "old")
			cut := l.id
			w.drop = func(from, to ids.NodeID, _ *multiraft.Message) bool {
				return from == cut || to == cut
			}
			for range 60 { // the cut-off leader is not ticked: it still believes that it leads
				for _, n := range w.nodes[1:] {
					if n != l {
						n.host.Tick()
					}
				}
				w.runUntilIdle()
			}
			for _, n := range w.nodes[1:] {
				if n != l && n.table.Leads(2) {
					n.put("k", "new")
					return l.get("k") == "old"
				}
			}
			return false
		}},
	}
}

// plantedLeases lists the lease read rules, each with the scenario that fails without it.
func plantedLeases() []plantedCase {
	return []plantedCase{
		{canary.LeaseBeforeOwnTerm, func(t *testing.T) bool {
			w := threeNodes(t, nil)
			n := w.newLeaderThatLacksAWrite()
			w.lease = leased
			get := n.start(&kv.Request{Verb: kv.VerbGet, Key: key("k")})
			return get.count == 1 && string(get.resp.Value) == "old"
		}},
		{canary.ReadClockStays, func(t *testing.T) bool {
			read, written := threeNodes(t, nil).readInTheFutureThenTransfer()
			return written <= read
		}},
		{canary.ReadIndexLate, func(t *testing.T) bool {
			get, fixed, written := threeNodes(t, nil).readIndexOfAFastClock()
			return string(get.resp.Value) == "old" && written <= fixed
		}},
		{canary.WriteBelowClock, func(t *testing.T) bool {
			n := oneNode(t, nil).nodes[1]
			n.put("k", "old")
			n.get("k")
			read := n.clock.Peek()
			return n.put("k", "new") <= read
		}},
		{canary.ReadSkipsLatches, func(t *testing.T) bool {
			w := threeNodes(t, nil)
			w.lease = leased
			l := w.leader(2)
			l.put("k", "old")
			put := l.start(l.putRequest("k", "new"))
			l.step()
			get := l.start(&kv.Request{Verb: kv.VerbGet, Key: key("k")})
			at := l.clock.Peek()
			w.runUntilIdle()
			return string(get.resp.Value) == "old" && put.resp.Timestamp <= at
		}},
		{canary.StaleRow, func(t *testing.T) bool { return readersSawStaleRows(t) }},
		{canary.CachesOldSnapshot, func(t *testing.T) bool { return getAfterSnapshotReads(t) != "new" }},
	}
}

// readersSawStaleRows reports whether the bug is detected: without stamp checks, a cached row
// survives the next write to its key.
func readersSawStaleRows(t *testing.T) bool {
	n := newBusyNode(t, 16<<10, 1<<20)
	defer n.stop()
	return n.watch(1000) != ""
}

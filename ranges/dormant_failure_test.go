package ranges

import (
	"errors"
	"fmt"
	"maps"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/fullness"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/recovery"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func TestAnExpiredKeyOfADormantRangeStaysExpiredOnASlowerClock(t *testing.T) {
	t.Parallel()
	lose := false
	w := withLimits(t, func(c *Config) {
		self, compare := c.Node, c.CompareMarks
		if compare == nil {
			return
		}
		c.CompareMarks = func(to ids.NodeID, r *metapb.CompareMarksRequest,
			done func(*metapb.CompareMarksReply, error),
		) {
			if lose && self == 1 && to == 3 {
				done(nil, errors.New("lost"))
				return
			}
			compare(to, r, done)
		}
	})
	expiry := w.leader(2).putTTL("k", "v", 5*time.Minute).Wall() + 300_000
	w.sleep(2)
	// No maintenance step has reached the range, as with a backlog in wakeDue.
	w.wall, w.nodes[1].ahead, lose = expiry-10, 20, true
	get := func(n ids.NodeID) *kv.Response {
		return w.nodes[n].do(&kv.Request{Verb: kv.VerbGet, Key: key("k")})
	}
	first := get(1)
	second := get(3)
	if first.Code != kv.CodeNotFound || second.Code == kv.CodeOK {
		t.Errorf("the first get returned %v, and the second %v", first.Code, second.Code)
	}
}

func TestANearlyFullDiskOverridesAStuckBackupAlsoInDormantRanges(t *testing.T) {
	t.Parallel()
	for _, sleeps := range []bool{false, true} {
		t.Run(fmt.Sprint("sleeps=", sleeps), func(t *testing.T) {
			const window = 3 * time.Minute
			w := withLimits(t, func(c *Config) { c.GCWindow = window })
			id := w.splitAll("k", "l")[0]
			checkpoint := w.leader(id).put("k", "first")
			live := func(seconds int) {
				for range seconds {
					for _, n := range w.nodes[1:] {
						n.table.ProtectBackups(checkpoint)
					}
					w.live(1)
				}
			}
			live(4 * 60)
			w.fill(fullness.Nearly, 1, 2, 3)
			live(2)
			l := w.leader(id)
			del := &kv.Request{Verb: kv.VerbDelete, Key: key("k"), Identity: l.identity()}
			wantCode(t, l.do(del), kv.CodeOK)
			if sleeps {
				w.sleep(id)
			}
			live(6 * 60)
			var garbage int64
			if m := w.nodes[1].table.MarkOf(id); m != "" {
				garbage = m.Decode().Stats.GarbageBytes
			} else {
				garbage = w.nodes[1].table.loaded(id).state.Load().data.Stats.GarbageBytes
			}
			if garbage > 0 {
				t.Errorf("%d bytes of garbage after six minutes, %d loads", garbage, w.loads())
			}
		})
	}
}

func TestRecoverRefusesAHealthyRangeWhetherOrNotItIsDormant(t *testing.T) {
	t.Parallel()
	for _, sleeps := range []bool{false, true} {
		t.Run(fmt.Sprint("sleeps=", sleeps), func(t *testing.T) {
			w := withLimits(t, nil)
			w.leader(2).put("k", "v")
			if sleeps {
				w.sleep(2)
			}
			result := errors.New("no answer")
			floor := RecoveryFloor{Generation: 1000, Replica: 1000, Term: 1000, Recoveries: 1}
			w.nodes[3].table.Recover(2, floor, func(err error) { result = err })
			w.runUntilIdle()
			if !errors.Is(result, ErrNotDiverged) {
				t.Errorf("got %v", result)
			}
		})
	}
}

func divergenceOfR2() *metapb.Contest {
	return &metapb.Contest{RangeId: 2, Knows: &metapb.Account{NodeId: 1}, Lacks: &metapb.Account{NodeId: 2}}
}

func TestAReplicaThatIsUnloadedAsItsDivergenceArrivesIsHalted(t *testing.T) {
	t.Parallel()
	w := withLimits(t, nil)
	w.leader(2).put("k", "v")
	n := w.nodes[3]
	found := n.table.replica(2)
	w.sleep(2)
	n.table.haltDiverged(found, divergenceOfR2())
	if w.runUntilIdle(); n.table.MarkOf(2) != "" {
		t.Fatal("the diverged replica has a mark, which serves reads")
	}
	must(t, n.recoverWhole(2))
}

func TestARecoveryDeletesAMarkThatACrashLeftBesideTheDivergence(t *testing.T) {
	t.Parallel()
	w := withLimits(t, nil)
	w.leader(2).put("k", "old")
	w.sleep(2)
	w.limits = map[ids.NodeID]int{}
	n := w.loseOthers()
	b := n.store.NewBatch()
	defer b.Close()
	must(t, n.store.State().PutDivergence(b, 2, divergenceOfR2()))
	must(t, n.store.CommitNoSync(b))
	must(t, n.store.Flush())
	n.crash()
	n.restart()
	w.tick(3)
	must(t, n.recoverWhole(2))
	n.put("k", "new")
	n.crash()
	if n.restart(); n.table.MarkOf(2) != "" {
		t.Fatal("the mark from before the recovery is back")
	}
}

// This follows Service.Settle for "ranges recover r2 --keep n1 --gone n3". n1 and n2 are a quorum.
func TestThePlannerRefusesARangeThatHasAQuorumButNoLeader(t *testing.T) {
	t.Parallel()
	for name, prepare := range map[string]func(*world){
		"dormant":     func(*world) {},
		"just loaded": func(w *world) { w.nodes[1].table.replica(2) },
		"disputed":    func(w *world) { w.nodes[2].table.loadByID(2, false) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := withLimits(t, nil)
			w.leader(2).put("k", "v")
			d := w.descriptor(2)
			w.sleep(2)
			w.nodes[3].crash()
			w.live(5)
			prepare(w)
			copies := []*adminpb.RangeCopy{{NodeId: 3, Error: "no answer"}}
			for _, n := range w.nodes[1:3] {
				list, known := n.table.Within(d.GetStart(), d.GetEnd()), false
				n.table.AwaitAvailability(list, func() { known = true })
				for w.runUntilIdle(); !known; w.live(1) {
				}
				n.table.Describe(list[0], func(r *adminpb.ReplicaInfo, info *adminpb.RangeInfo, _ bool) {
					copies = append(copies, &adminpb.RangeCopy{NodeId: uint64(n.id), Replica: r, Range: info})
				})
				w.runUntilIdle()
			}
			r := &adminpb.SettleRequest{RangeId: 2, KeepNode: 1, GoneNodes: []uint64{3}}
			if plan, err := recovery.NewPlan(r, copies); err == nil {
				t.Errorf("it recovers %v, and halts %v", plan.Recover, recovery.Abandoned(plan, r, copies))
			}
		})
	}
}

// A slow election must keep its place, or an overloaded node would begin ever more of them.
func TestASlowElectionCountsOnlyWhileItCanSucceed(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		crashed []ids.NodeID
		counted int
	}{
		"with a live majority": {nil, 1},
		"without one":          {[]ids.NodeID{2, 3}, 0},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := withLimits(t, nil)
			w.sleep(2)
			w.drop = func(_, _ ids.NodeID, m *multiraft.Message) bool { return m.Range == 2 }
			for _, id := range c.crashed {
				w.nodes[id].crash()
			}
			table := w.nodes[1].table
			table.replica(2)
			if w.live(4); maxWaking-table.spareElections() != c.counted {
				t.Errorf("%d elections count", maxWaking-table.spareElections())
			}
			if w.live(int(maxElectionTime / time.Second)); table.spareElections() != maxWaking {
				t.Error("an election that never ends still counts")
			}
		})
	}
}

func TestANodeFarAboveItsLimitLoadsFewReplicasPerStep(t *testing.T) {
	t.Parallel()
	w := withLimits(t, nil)
	w.sleep(2)
	table := w.nodes[1].table
	_, e := table.peekID(2)
	for i := range minOverflow { // stand-ins for replicas that cannot sleep
		table.mu.byID[ids.RangeID(1000+i)] = table.loaded(1)
	}
	defer maps.DeleteFunc(table.mu.byID, func(id ids.RangeID, _ *Replica) bool { return id >= 1000 })
	for range 2 {
		admitted := 0
		for range 2 * throttledLoads {
			if r, _ := table.loadForRequest(e); r != nil {
				admitted++
			}
		}
		if table.MaintainDormancy(); admitted != throttledLoads {
			t.Errorf("%d requests were admitted in one step", admitted)
		}
	}
}

// Replicas without a leader cannot sleep, so each load would be for good.
func TestANodeWithoutRoomLoadsNothingWhileItsPeersAreDown(t *testing.T) {
	t.Parallel()
	for _, restarts := range []bool{false, true} {
		t.Run(fmt.Sprint("restarts=", restarts), func(t *testing.T) {
			t.Parallel()
			w := withLimits(t, func(c *Config) { c.GCWindow = 10 * time.Second })
			w.leader(2).put("k", "old")
			w.leader(2).put("k", "new")
			w.sleep(2)
			n := w.nodes[1]
			for _, peer := range w.nodes[2:] {
				peer.flush()
				peer.crash()
			}
			if restarts { // it has then never seen them fail
				n.flush()
				n.crash()
				n.restart()
			}
			w.pin(1100)
			if w.live(25); n.table.MarkOf(2) == "" {
				t.Fatal("the range was loaded for its garbage")
			}
			if wantCode(t, n.do(n.putRequest("k", "v")), kv.CodeNotLeader); n.table.MarkOf(2) == "" {
				t.Fatal("the range was loaded for a write")
			}
			if kept := n.table.Wake([]uint64{2}); n.table.MarkOf(2) == "" || kept != nil {
				t.Fatalf("the range was loaded for the driver, or is queued: %v", kept)
			}
			w.nodes[2].restart()
			if w.live(3); n.table.Counters().Loads == 0 {
				t.Error("the range was not loaded after its quorum had returned")
			}
		})
	}
}

func TestARangeThatExpiresSoonSleepsForAFollowerThatIsShortOfMemory(t *testing.T) {
	t.Parallel()
	w := withLimits(t, nil)
	w.transfer(2, 1)
	w.leader(2).putTTL("k", "v", 40*time.Second)
	w.limits = map[ids.NodeID]int{3: 0}
	if w.live(6); w.marksOf(2) != 0 {
		t.Fatal("the range sleeps although all nodes have room")
	}
	w.pin(minOverflow * expiryOverflow)
	if w.live(6); w.marksOf(2) != 3 {
		t.Error("the range does not sleep")
	}
}

package placement

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/proto/repairpb"
)

// repairWorld returns a cluster whose driver is on n1, and in which n3 has just gone down.
func repairWorld(t *testing.T, nodes int) *world {
	w := grown(t, 7, 5, nodes)
	w.moveDriver(1)
	w.run(5 * time.Second)
	w.node(3).up = false
	w.run(10 * time.Second)
	return w
}

// intactStores returns the answers of a cluster in which all running nodes are intact.
func (w *world) intactStores() StoreStates {
	stores := StoreStates{}
	for _, n := range w.nodes {
		if n.up {
			stores[n.id] = storeIntact
		}
	}
	return stores
}

func (w *world) replace(desc *metapb.NodeDescriptor, commit bool, stores StoreStates) *repairpb.ReplaceReply {
	var reply *repairpb.ReplaceReply
	w.node(w.driver).d.Replace(w.now, &repairpb.ReplaceRequest{Node: desc, Commit: commit}, stores,
		func(r *repairpb.ReplaceReply) { reply = r })
	return reply
}

func (w *world) wantDecision(got *repairpb.ReplaceReply, want repairpb.Decision, reason string) {
	w.t.Helper()
	if got.GetDecision() != want || !strings.Contains(got.GetReason(), reason) {
		w.t.Fatalf("got %v, want %v with %q", got, want, reason)
	}
}

func TestASelfRepairIsGrantedOnlyOnCommitAndRepeatedByLaterDrivers(t *testing.T) {
	t.Parallel()
	w := repairWorld(t, 3)
	damaged, writes := w.node(3).desc, w.kv.writes
	w.wantDecision(w.replace(damaged, false, w.intactStores()), repairSafe, "")
	if w.kv.writes != writes {
		t.Fatal("a request without commit wrote to range 1")
	}
	w.wantDecision(w.replace(damaged, true, w.intactStores()), repairGranted, "")
	w.moveDriver(2)
	w.run(5 * time.Second)
	w.wantDecision(w.replace(damaged, false, nil), repairGranted, "")

	w.join()
	w.runUntil(time.Minute, "the replicas have moved to n4", func() bool {
		return w.progress(3).GetStatus().GetReplicas() == 0 && w.allHave(3)()
	})
}

func TestASelfRepairIsRefusedUnlessEveryRangeIsSafe(t *testing.T) {
	t.Parallel()
	type request struct {
		*world
		desc   *metapb.NodeDescriptor
		stores StoreStates
	}
	for name, c := range map[string]struct {
		change func(r request)
		want   repairpb.Decision
		reason string
	}{
		"another damaged node still serves": {
			func(r request) { r.stores[2] = storeDamaged }, repairUnsafe, "another damaged replica, on n2",
		},
		"a live node does not answer": {
			func(r request) { delete(r.stores, 2) }, repairUnsafe, "cannot count on n2",
		},
		"a node that answers has stopped reporting": {
			func(r request) { r.node(2).up = false; r.run(10 * time.Second) }, repairUnsafe, "cannot count on n2",
		},
		"a node is still verifying": {
			func(r request) { r.stores[2] = storeVerifying }, repairPending, "n2 is being verified",
		},
		"the driver lacks reports": {
			func(r request) { r.moveDriver(2) }, repairPending, "not all nodes have reported",
		},
		"the node still reports": {
			func(r request) { r.node(3).up = true; r.run(2 * time.Second) }, repairPending, "still reporting",
		},
		"the node leads a range": {
			func(r request) { r.node(3).up = true; r.run(time.Minute) }, repairPending, "no leader on another node",
		},
		"placement is paused": {
			func(r request) { r.node(1).d.Pause(true, "ann", func(*metapb.PlacementSettings, error) {}) },
			repairUnsafe, "paused",
		},
		"the node is drained": {
			func(r request) { r.must(3, memberDraining) }, repairUnsafe, "undrain it",
		},
		"an administrator has removed the node": {
			func(r request) { _ = r.removeGone(3) }, repairImpossible, "administrator has decommissioned",
		},
		"another store": {func(r request) { r.desc.StoreId++ }, repairImpossible, "not the directory"},
		"an older copy": {func(r request) { r.desc.Life-- }, repairImpossible, "not the directory"},
		"a copy of a running node": {
			func(r request) { r.desc.Address, r.stores[3] = "other:1", storeIntact }, repairImpossible, "is a copy",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := repairWorld(t, 3)
			r := request{w, proto.CloneOf(w.node(3).desc), w.intactStores()}
			c.change(r)
			writes := w.kv.writes
			w.wantDecision(w.replace(r.desc, true, r.stores), c.want, c.reason)
			if w.kv.writes != writes {
				t.Error("a refused request wrote to range 1")
			}
		})
	}
}

func TestAFailedSelfRepairDoesNotUndoALaterRemoval(t *testing.T) {
	t.Parallel()
	w := repairWorld(t, 3)
	writes := w.kv.writes
	w.kv.failing = func() bool { return w.kv.writes > writes } // after the first write
	w.replace(w.node(3).desc, true, w.intactStores())
	w.kv.failing = nil
	w.moveDriver(2)
	w.run(10 * time.Second)
	if w.kv.rows[string(repairedKey(3))].Version == 0 || w.node(2).d.cluster.nodes[3].gone() {
		t.Fatal("the grant did not fail between its two writes")
	}
	w.kv.clock += hlc.New(time.Minute.Milliseconds(), 0)
	if err := w.removeGone(3); err != nil {
		t.Fatal(err)
	}
	w.wantDecision(w.replace(w.node(3).desc, true, nil), repairImpossible, "administrator")
}

func TestTheOnlyReplicaIsNeverReplaced(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1, 2)
	w.run(5 * time.Second)
	w.wantDecision(w.replace(w.node(1).desc, false, StoreStates{1: storeDamaged}),
		repairImpossible, "too few replicas")
}

// An empty node could be replaced at any time, so only the rule of one repair at a time stops it.
func TestSelfRepairsRunOneAtATime(t *testing.T) {
	t.Parallel()
	w := repairWorld(t, 3)
	empty := w.join()
	empty.noSnaps = true
	w.run(time.Second)
	empty.up = false
	w.run(10 * time.Second)
	ask := func(id ids.NodeID) *repairpb.ReplaceReply {
		return w.replace(w.node(id).desc, true, w.intactStores())
	}

	w.kv.delayed = true
	if reply := ask(3); reply != nil {
		t.Fatalf("%v before anything is stored", reply)
	}
	w.wantDecision(ask(empty.id), repairPending, "another membership change")
	for len(w.kv.later) > 0 {
		w.kv.deliver(nil)
	}
	w.kv.delayed = false
	w.wantDecision(ask(empty.id), repairUnsafe, "another repair is running: n3")

	w.join()
	w.runUntil(5*time.Minute, "the second repair is granted", func() bool {
		return ask(empty.id).GetDecision() == repairGranted
	})
	if left := w.progress(3).GetStatus().GetReplicas(); left > 0 {
		t.Errorf("n3 still has %d replicas", left)
	}
}

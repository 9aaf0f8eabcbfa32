package placement

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// faultInjector injects random events.
type faultInjector struct {
	*world
	down    *simNode // at most one at a time
	gone    map[ids.NodeID]bool
	wide    bool // five replicas instead of three
	drained map[ids.NodeID]bool
}

// inject injects one event.
func (u *faultInjector) inject() {
	w := u.world
	n := w.nodes[w.rng.IntN(len(w.nodes))]
	switch w.rng.IntN(9) {
	case 0:
		if u.down == nil && !u.gone[n.id] {
			u.down, n.up = n, false
		}
	case 1:
		u.revive()
	case 2:
		all := w.ids()
		id := all[w.rng.IntN(len(all))]
		w.use(id)
		w.split(id, w.newID())
	case 3:
		if w.rng.IntN(2) == 0 {
			_, err := w.want(n.id, memberDraining)
			u.drained[n.id] = u.drained[n.id] || err == nil
		} else if u.drained[n.id] {
			_, err := w.want(n.id, memberActive)
			u.drained[n.id] = err != nil
		}
	case 4:
		if len(w.nodes)-len(u.gone) > 5 {
			if _, err := w.want(n.id, memberDecommissioning); err == nil {
				u.gone[n.id] = true
			}
		}
	case 5:
		if len(w.nodes) < 12 && w.node(w.driver).d.Active() {
			w.join("zone=" + string('a'+rune(len(w.nodes)%3)))
		}
	case 6:
		u.resize()
	case 7:
		for _, id := range w.ids() {
			if r := w.ranges[id]; w.rng.IntN(3) == 0 {
				r.bytes = int64(w.rng.IntN(14)) << 20
				w.markDirty(r)
			}
		}
	case 8:
		all := w.ids()
		id := uint64(all[w.rng.IntN(len(all))])
		_, _ = w.operate(mergeOf(id))
		_, _ = w.operate(relocate(id, 1, 2, 3))
		_, _ = w.operate(&adminpb.OperateRequest{What: &adminpb.OperateRequest_Scatter{
			Scatter: &adminpb.Scatter{Start: []byte{0x20}, End: []byte{0x21}}}})
	}
	if to := w.nodes[w.rng.IntN(len(w.nodes))]; to.up && !u.gone[to.id] &&
		(!w.node(w.driver).up || w.rng.IntN(5) == 0) {
		w.moveDriver(to.id)
	}
}

func (u *faultInjector) revive() {
	if u.down != nil && u.sleepAfter > 0 && u.rng.IntN(2) == 0 {
		u.restart(u.down)
	}
	if u.down != nil {
		u.down.up, u.down.full, u.down.started, u.down = true, true, u.world.now, nil
	}
}

// resize changes the replication factor.
func (u *faultInjector) resize() {
	d := u.node(u.driver).d
	replicas := uint32(3)
	if !u.wide {
		replicas = 5
	}
	d.SetRules(&adminpb.SetRulesRequest{Rules: &metapb.RuleSet{Version: d.Rules().GetVersion(),
		Rules: []*metapb.Rule{{Name: "all", Replicas: replicas, Spread: "zone"}},
	}}, func(r *adminpb.SetRulesReply, err error) {
		if err == nil && len(r.GetFaults()) == 0 {
			u.wide = replicas == 5
		}
	})
}

// serving fails the test if placement has left a range without quorum while only one node is down.
func (u *faultInjector) serving(seed uint64) {
	u.t.Helper()
	for _, id := range u.ids() {
		voters, up := u.ranges[id].voters(), 0
		for _, v := range voters {
			if u.isUp(v) {
				up++
			}
		}
		if up <= len(voters)/2 {
			u.dump()
			u.t.Fatalf("seed %d: %v has %d of %d voters, one node is down", seed, id, up,
				len(voters))
		}
	}
}

// Failures, drains, decommissions, joins, splits, merges, manual moves, rule changes, message loss
// and driver changes all happen together. No range loses quorum, and the cluster converges.
func TestTurmoilWithAdminOperationsConverges(t *testing.T) {
	t.Parallel()
	turmoil(t, seeds(1, 2), 0)
}

func TestTurmoilWithDormantRangesConverges(t *testing.T) {
	t.Parallel()
	turmoil(t, seeds(2, 20), 2*time.Second)
}

func turmoil(t *testing.T, count uint64, sleepAfter time.Duration) {
	for seed := range count {
		w := newWorld(t, 200+seed, 12)
		w.config = Config{MergeBelow: defaults.MergeBelow, MergeAfter: time.Minute}
		w.nodes = nil
		w.start(1).desc.Locality = []string{"zone=a"}
		w.node(1).d.SetActive(true, 0)
		w.run(2 * time.Second)
		for i := range 5 {
			w.join("zone=" + string("bcabc"[i]))
		}
		w.runUntil(20*time.Minute, "every range has three replicas", w.allHave(3))
		w.loss, w.sleepAfter = 0.1, sleepAfter
		u := &faultInjector{world: w, gone: map[ids.NodeID]bool{}, drained: map[ids.NodeID]bool{}}
		for range 60 {
			u.inject()
			for range 1 + w.rng.IntN(15) {
				w.run(time.Second)
				u.serving(seed)
			}
		}
		w.loss = 0
		u.revive()
		if !w.node(w.driver).up || u.gone[w.driver] {
			w.moveDriver(w.alive(u))
		}
		w.run(time.Minute)
		for id := range u.drained {
			if !u.gone[id] {
				w.must(id, memberActive)
			}
		}
		if u.wide {
			u.resize()
		}
		w.runUntil(2*time.Hour, "placement is idle", func() bool {
			s := w.status()
			return w.allHave(3)() && len(s.GetProblems()) == 0 && s.GetOperators() == 0 &&
				int(s.GetRanges()) == len(w.ranges)
		})
		for id := range u.gone {
			w.runUntil(2*time.Hour, "decommissioned", func() bool {
				return w.progress(id).GetStatus().GetStanding() == memberDecommissioned
			})
		}
		w.run(30 * time.Minute) // merges are slow
		w.quiet(10 * time.Minute)
		t.Logf("executed %v, %d swaps, %d nodes of %d gone, %d refusals", w.executed, w.swaps,
			len(u.gone), len(w.nodes), w.refused)
		verify(t, w.node(w.driver).d.cluster)
		w.checkMarks()
	}
}

// alive returns a node that can run the driver.
func (w *world) alive(u *faultInjector) ids.NodeID {
	for _, n := range w.nodes {
		if n.up && !u.gone[n.id] {
			return n.id
		}
	}
	return 0
}

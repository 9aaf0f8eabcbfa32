package sim

import (
	"slices"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// operated requests an operation from placement, retrying while it is rejected.
func (s *Sim) operated(d time.Duration, r *adminpb.OperateRequest) {
	began, last := s.loop.now, ""
	for s.err == nil {
		done := false
		if n := s.admins.driver(); n != nil {
			n.run(func() {
				_, err := n.driver.Operate(r)
				if done = err == nil; !done {
					last = err.Error()
				}
			})
		}
		if done {
			return
		}
		if s.loop.now-began > d {
			s.fail("%v was rejected for %s: %s\n%s", r, d, last, s.describe())
		}
		s.wait(100 * time.Millisecond)
	}
}

// tileOf returns the newest descriptor that contains a key.
func (s *Sim) tileOf(key string) *metapb.RangeDescriptor {
	at := &metapb.RangeDescriptor{Start: userKey("%s", key), End: userKey("%s\x00", key)}
	for _, d := range s.checker.tiles.list {
		if overlapping(d, at) {
			return d
		}
	}
	s.fail("no range contains %s", key)
	return nil
}

// relocated moves a range to the given nodes, and waits until it has no other replica.
func (s *Sim) relocated(key string, to []uint64) {
	s.operated(20*time.Second, &adminpb.OperateRequest{
		RangeId: s.tileOf(key).RangeId,
		What:    &adminpb.OperateRequest_Relocate{Relocate: &adminpb.Relocate{Nodes: to}},
	})
	s.within(20*time.Second, "a relocation", func() bool {
		d := s.tileOf(key)
		here := 0
		for _, r := range d.Replicas {
			for _, id := range to {
				if r.NodeId == id && r.Role == 0 {
					here++
				}
			}
		}
		return here == len(to) && len(d.Replicas) == len(to)
	})
}

// merged merges the range of a key with its right neighbour.
func (s *Sim) merged(key string) {
	left := s.tileOf(key)
	right := s.tileOf(string(left.End[1:]))
	s.operated(20*time.Second, &adminpb.OperateRequest{
		RangeId: left.RangeId, What: &adminpb.OperateRequest_Merge{Merge: &adminpb.MergeWith{}},
	})
	s.within(30*time.Second, "a merge", func() bool {
		return s.checker.tiles.absorbedBy[rangeOf(right)] != nil
	})
}

// A replica is unreachable from the time it is removed until after its range has been absorbed by a
// merge. No replica of that range remains to notify it of its removal, so it must learn of the
// removal from nodes that know of the merge.
func TestARemovedReplicaLearnsThatItsRangeIsGone(t *testing.T) {
	testScenario(t, 4, func(s *Sim) {
		s.splitUp()
		d := s.tileOf("k/5")
		var away *node
		for _, r := range d.Replicas {
			if n := s.nodeOf(r.NodeId); !n.table.Leads(1) && !n.table.Leads(rangeOf(d)) {
				away = n
			}
		}
		var others []uint64
		for _, n := range s.machines {
			if n != away {
				others = append(others, uint64(n.id))
			}
		}
		s.cut(away, true)
		s.wait(time.Second)
		s.relocated("k/5", others)
		s.relocated("k/0", others)
		s.merged("k/0")
		s.cut(away, false)
		s.within(20*time.Second, "removal of the last replica", func() bool {
			r, err := away.store.State().Replica(rangeOf(d))
			return err == nil && r == nil
		})
	})
}

// together moves the leaders of two ranges to one node, preferably n. It retries, because a node
// that has just restarted lags too far behind to take over.
func (s *Sim) together(n *node, left, right *metapb.RangeDescriptor) *node {
	ask := s.loop.now
	s.within(15*time.Second, "a transfer", func() bool {
		if now := s.leads(left.Start); now != nil {
			n = now
		}
		if n.table != nil && n.table.Leads(rangeOf(left)) && n.table.Leads(rangeOf(right)) {
			return true
		}
		if s.loop.now >= ask {
			ask = s.loop.now + time.Second
			s.transferTo(n, right)
		}
		return false
	})
	return n
}

// A power cut hits the leader of both halves, or a follower, soon after the merge starts. The merge
// completes or is undone, and all keys are served again.
func TestPowerIsCutWhileRangesMerge(t *testing.T) {
	total := map[string]int{}
	testScenarioCounts(t, 3, total, func(s *Sim) {
		s.splitUp()
		for i, key := range []string{"k/0", "k/4", "k/8", "n/", "p/", "p/3"} {
			left := s.tileOf(key)
			right := s.tileOf(string(left.End[1:]))
			n := s.leader(left.Start)
			if n == nil {
				return
			}
			n = s.together(n, left, right)
			s.startMerge(n, left.Start, right.Start)
			victim := s.machines[s.nemesisRand.IntN(3)]
			victim.crashIn = 1 + s.nemesisRand.IntN(12)
			s.wait(time.Duration(i+1) * time.Millisecond)
			if victim.alive && victim.crashIn > 0 {
				victim.crash()
				s.wait(200 * time.Millisecond)
				s.restart(victim)
			}
			s.within(20*time.Second, "completing or aborting the merge", func() bool {
				return s.checker.tiles.absorbedBy[rangeOf(right)] != nil ||
					s.tileOf(key).Merge == nil && s.tileOf(string(right.Start[1:])).Merge == nil
			})
			s.within(20*time.Second, "machine restart", func() bool {
				return victim.alive && victim.table != nil
			})
			s.leased(5*time.Second, nil)
		}
	})
	for _, name := range []string{"merges", "merges_aborted"} {
		if total[name] == 0 {
			t.Errorf("%s: 0; the scenario was not exercised", name)
		}
	}
}

// Some replica has applied the merge when every machine loses power. Both halves replay their logs
// in any order; if the left half comes first, it waits for the right.
func TestAllMachinesLosePowerAsRangesMerge(t *testing.T) {
	testScenario(t, 3, func(s *Sim) {
		s.splitUp()
		for _, key := range []string{"k/0", "n/", "p/", "s/"} {
			left := s.tileOf(key)
			right := s.tileOf(string(left.End[1:]))
			s.within(30*time.Second, "a merge", func() bool {
				if n := s.leads(left.Start); n != nil && s.tileOf(key).Merge == nil {
					if n.table.Leads(rangeOf(right)) {
						s.startMerge(n, left.Start, right.Start)
					} else if s.leads(right.Start) != nil {
						s.transferTo(n, right)
					}
				}
				for i := 0; i < 100 && s.checker.tiles.absorbedBy[rangeOf(right)] == nil; i++ {
					s.wait(time.Millisecond)
				}
				return s.checker.tiles.absorbedBy[rangeOf(right)] != nil
			})
			s.wait(between(s.nemesisRand, 0, 100*time.Millisecond))
			for _, n := range s.machines {
				n.crash()
			}
			s.wait(50 * time.Millisecond)
			for _, n := range s.machines {
				s.restart(n)
			}
			s.leased(5*time.Second, nil)
			s.within(20*time.Second, "one range on each machine", func() bool {
				for _, n := range s.machines {
					if n.table == nil || len(n.known) != len(s.checker.tiles.list) {
						return false
					}
				}
				return true
			})
		}
	})
}

// testScenarioCounts runs a scenario for more seeds and sums the counters.
func testScenarioCounts(t *testing.T, nodes int, total map[string]int, act func(s *Sim)) {
	t.Helper()
	for seed := uint64(201); seed <= 208; seed++ {
		r := runScenario(t, undisturbed(seed, nodes), func(s *Sim) {
			s.net.good()
			act(s)
		})
		if r.Err != nil {
			t.Fatalf("seed %d: %v", seed, r.Err)
		}
		for k, v := range r.Counters {
			total[k] += v
		}
	}
}

// Five machines are spread over three zones. After one zone fails, every range regains a lease
// within the failover limit.
func TestAZoneDies(t *testing.T) {
	for seed := uint64(201); seed <= 203; seed++ {
		o := undisturbed(seed, 5)
		o.Placement.Zones, o.Placement.Spread = 3, true
		r := runScenario(t, o, func(s *Sim) {
			s.net.good()
			s.splitUp()
			s.within(3*time.Minute, "spreading replicas across zones", func() bool {
				return s.admins.open() == "" && s.checkPlacement() == nil
			})
			// A leader that begins a transfer to a dead node gives up its lease for the term (R5).
			s.admins.pause(s.admins.driver(), true, func() {})
			s.within(time.Minute, "pausing placement", func() bool {
				return s.admins.paused && s.checkPlacement() == nil
			})
			for _, zone := range []string{"zone=z0", "zone=z1", "zone=z2"} {
				var dead []*node
				for _, n := range s.machines {
					if n.locality[1] == zone {
						dead = append(dead, n)
						n.crash()
					}
				}
				s.within(2*time.Second, "a lease for every range without "+zone, s.allLeased)
				for _, n := range dead {
					s.restart(n)
				}
				s.within(20*time.Second, "recovery of "+zone, func() bool {
					return s.restAt < s.loop.now && s.rejoined()
				})
			}
		})
		if r.Err != nil {
			t.Fatalf("seed %d: %v", seed, r.Err)
		}
	}
}

// allLeased reports whether some live node holds the lease of every range.
func (s *Sim) allLeased() bool {
	for _, d := range s.checker.tiles.list {
		held := false
		for _, n := range s.machines {
			if _, ok := n.holds(rangeOf(d)); ok {
				held = true
			}
		}
		if !held {
			return false
		}
	}
	return true
}

// rejoined reports whether all machines are serving and their replicas have caught up.
func (s *Sim) rejoined() bool {
	s.restAt = s.loop.now + 500*time.Millisecond
	for _, n := range s.machines {
		if n.table == nil {
			return false
		}
	}
	for _, d := range s.checker.tiles.list {
		var low, high ids.Index
		for i, r := range d.Replicas {
			state, err := s.nodeOf(r.NodeId).store.State().Replica(rangeOf(d))
			if err != nil || state == nil {
				return false
			}
			at := ids.Index(state.Applied.Index)
			if i == 0 {
				low, high = at, at
			}
			low, high = min(low, at), max(high, at)
		}
		if high-low > 64 {
			return false
		}
	}
	return true
}

// A new machine joins and any one of the old ones is decommissioned, while clients keep working.
// The old machine ends up with no replicas.
func TestANodeIsReplaced(t *testing.T) {
	testScenario(t, 3, func(s *Sim) {
		s.splitUp()
		s.admins.replaceOne()
		s.within(3*time.Minute, "decommissioning the node", func() bool {
			return s.admins.leaving.membership == decommissioned
		})
		if left := s.admins.leaving.replicas(); len(left) > 0 {
			s.fail("%s holds %d replicas", s.admins.leaving, len(left))
		}
	})
}

// powerCutsInSplits cuts the followers' power within a few commits after the leader has applied a
// split, which is when they apply it.
func powerCutsInSplits(s *Sim) {
	for i, at := range []string{"k/4", "k/8", "k/c", "n/", "p/", "p/3", "s/", "s/8"} {
		key := userKey("%s", at)
		s.leased(10*time.Second, nil)
		leader := s.leads(key)
		if leader == nil {
			return
		}
		cut := func(_, _ *metapb.RangeDescriptor, err error) {
			for _, n := range s.machines {
				if err == nil && n != leader && n.alive {
					n.crashIn = 1 + i%2
				}
			}
		}
		id, _, _ := pick(leader, key)
		leader.run(func() { leader.table.Split(id, key, cut) })
		s.wait(time.Second)
		s.within(20*time.Second, "machine restart", func() bool {
			return !slices.ContainsFunc(s.machines, func(n *node) bool { return !n.alive || n.table == nil })
		})
	}
}

func TestPowerIsCutWhileARangeSplits(t *testing.T) { testScenario(t, 3, powerCutsInSplits) }

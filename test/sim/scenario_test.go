package sim

import (
	"fmt"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// calm returns a run without random faults, for scenarios that inject their own.
func calm(seed uint64) Options {
	o := baseOptions(seed)
	o.Nodes, o.Clients = 5, 4
	o.Think = 20 * time.Millisecond
	o.FaultInterval, o.Txns.Mishaps = 24*time.Hour, 0
	o.RangeSize = 1 << 30
	o.Placement = PlacementOptions{Replicas: 3, DeadAfter: time.Minute, LoadSplitOps: -1}
	return o
}

// The leader of a five-node cluster is partitioned, a new leader takes over, and the partition
// heals. Throughout, a client reads directly from the old leader. Those reads are part of the
// history, so one stale result fails the test.
func TestOldLeaderIsCutOffAndBroughtBack(t *testing.T) {
	for _, seed := range scenarioSeeds(101, 6) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			var answered, refused int
			r := runScenario(t, calm(seed), func(s *Sim) {
				for range 4 {
					old := s.leads([]byte{kv.UserPrefix})
					if old == nil {
						s.fail("no leader")
						return
					}
					stop := s.pin(old, &answered, &refused)
					s.until(s.loop.now+time.Second/2, func() bool { return false })
					s.cut(old, true)
					s.until(s.loop.now+4*time.Second, func() bool { return false })
					if now := s.otherLeader(old); now == nil {
						s.fail("no new leader within 4 s of partitioning %s", old.id)
					}
					s.cut(old, false)
					s.until(s.loop.now+2*time.Second, func() bool { return false })
					// Let this node catch up before another one is partitioned.
					for end := s.loop.now + 10*time.Second; s.err == nil && s.loop.now < end; {
						if s.followed(2) {
							break
						}
						s.wait(100 * time.Millisecond)
					}
					stop()
				}
			})
			if r.Err != nil {
				t.Fatal(r.Err)
			}
			if answered == 0 || refused == 0 {
				t.Errorf("the old leader served %d reads and rejected %d: the scenario was not exercised", answered, refused)
			}
		})
	}
}

// pin reads registers from one node, bypassing the client's routing.
func (s *Sim) pin(n *node, answered, refused *int) (stop func()) {
	stopped := false
	var again func()
	again = func() {
		if stopped || s.quiet || !n.alive {
			return
		}
		epoch := int(s.loop.now / registerEpoch)
		name := fmt.Sprintf("k/%x/%d.0", 2*s.workload.IntN(registerKeys), epoch)
		start := s.loop.now
		n.run(func() {
			r := &kv.Request{Verb: kv.VerbGet, Key: userKey("%s", name)}
			n.table.Submit(r, func(r *kv.Response) {
				if r.Code != kv.CodeOK && r.Code != kv.CodeNotFound {
					*refused++
					return
				}
				*answered++
				if !s.registers.full(name) {
					s.accessed(name, readAccess(900+int(n.id), r.Value), start)
				}
			})
		})
		s.loop.after(30*time.Millisecond, again)
	}
	again()
	return func() { stopped = true }
}

// followed reports whether all replicas of a range are nearly caught up.
func (s *Sim) followed(id ids.RangeID) bool {
	var lowest, highest uint64
	for _, n := range s.machines {
		for _, r := range n.replicas() {
			if at := r.Applied.GetIndex(); r.Descriptor.RangeId == uint64(id) {
				if lowest == 0 || at < lowest {
					lowest = at
				}
				highest = max(highest, at)
			}
		}
	}
	return highest-lowest < 64
}

// otherLeader returns a node other than old that leads the first user range.
func (s *Sim) otherLeader(old *node) *node {
	for _, n := range s.machines {
		if n != old && n.table.Leads(ids.RangeID(2)) {
			return n
		}
	}
	return nil
}

package sim

import (
	"bytes"
	"fmt"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/nodelease"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// undisturbed returns the options for a run without random faults and with the default lease
// support duration.
func undisturbed(seed uint64, nodes int) Options {
	o := calm(seed)
	o.Nodes = nodes
	o.Promise, o.SupportInterval = nodelease.DefaultDuration, nodelease.DefaultInterval
	o.ReadPauses, o.Freezes, o.Drift = 0, false, maxDrift
	o.Disk = 200 * time.Microsecond
	return o
}

// scenarioSeeds returns n consecutive seeds, or with -short only the first. A scenario fixes the
// faults, so its seeds differ only in timing.
func scenarioSeeds(first, n uint64) (seeds []uint64) {
	if testing.Short() {
		n = 1
	}
	for i := range n {
		seeds = append(seeds, first+i)
	}
	return seeds
}

// testScenario runs a scenario for several seeds.
func testScenario(t *testing.T, nodes int, act func(s *Sim)) {
	t.Helper()
	for _, seed := range scenarioSeeds(201, 4) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			r := runScenario(t, undisturbed(seed, nodes), func(s *Sim) {
				s.net.good()
				act(s)
			})
			if r.Err != nil {
				t.Fatal(r.Err)
			}
		})
	}
}

// good sets the network's latencies to those of a healthy data centre.
func (w *network) good() {
	w.profile = profile{min: 100 * time.Microsecond, max: 2 * time.Millisecond}
}

// within waits for a condition and returns how long that took. It fails the run after d.
func (s *Sim) within(d time.Duration, what string, holds func() bool) time.Duration {
	began := s.loop.now
	for s.err == nil && !holds() {
		if s.loop.now-began >= d {
			s.fail("%s took longer than %s:\n%s", what, d, s.describe())
		}
		s.wait(time.Millisecond)
	}
	return s.loop.now - began
}

// leased waits until every range that has a quorum has a leaseholder. The node gone, if set, is
// treated as down.
func (s *Sim) leased(d time.Duration, gone *node) time.Duration {
	return s.within(d, "a lease for every range", func() bool {
		return len(s.withoutLease(gone)) == 0
	})
}

// leader waits for a range's leader. It returns nil if the scenario has failed.
func (s *Sim) leader(key []byte) (n *node) {
	s.within(10*time.Second, "a leader", func() bool {
		n = s.leads(key)
		return n != nil
	})
	return n
}

// splitUp creates several ranges and spreads their leaders. It retries splits, which may be
// rejected or wait for transactions.
func (s *Sim) splitUp() {
	for _, at := range []string{"k/4", "k/8", "k/c", "n/", "p/", "p/3", "s/", "s/8"} {
		key := userKey("%s", at)
		s.within(30*time.Second, "a split", func() bool {
			if n := s.leads(key); n != nil {
				id, _, _ := pick(n, key)
				n.run(func() {
					n.table.Split(id, key, func(_, _ *metapb.RangeDescriptor, _ error) {})
				})
			}
			s.wait(300 * time.Millisecond)
			return s.err != nil || bytes.Equal(s.tileOf(at).GetStart(), key)
		})
	}
	s.leased(5*time.Second, nil)
}

// busiest returns the machine with the most leases.
func (s *Sim) busiest() *node {
	var limit *node
	for _, n := range s.machines {
		if limit == nil || n.leases() > limit.leases() {
			limit = n
		}
	}
	return limit
}

func (n *node) leases() (held int) {
	if n.table != nil {
		held, _ = n.table.WalkLeases()
	}
	return held
}

// A node dies, is silently partitioned, or pauses. The other voters of its ranges elect leaders,
// which acquire leases.
func TestEveryRangeHasALeaseWithinASecondOfANodesSilence(t *testing.T) {
	var worst time.Duration
	for name, silence := range map[string]struct{ begin, end func(s *Sim, n *node) }{
		"killed": {
			func(_ *Sim, n *node) { n.crash() },
			func(s *Sim, n *node) { s.restart(n) },
		},
		"cut off": {
			func(s *Sim, n *node) { s.cut(n, true) },
			func(s *Sim, n *node) { s.cut(n, false) },
		},
		"stopped": {
			func(_ *Sim, n *node) { n.pause() },
			func(_ *Sim, n *node) { n.resume() },
		},
	} {
		t.Run(name, func(t *testing.T) {
			testScenario(t, 3, func(s *Sim) {
				s.splitUp()
				for range 3 {
					n := s.busiest()
					silence.begin(s, n)
					worst = max(worst, s.leased(time.Second, n))
					s.wait(time.Second)
					silence.end(s, n)
					s.leased(3*time.Second, nil)
					s.wait(3 * time.Second)
				}
			})
		})
	}
	t.Logf("the longest took %s", worst)
}

// Reads in an idle cluster are served immediately and wake no group.
func TestAReadNeedsNoMessageWhileTheLeaseIsHeld(t *testing.T) {
	testScenario(t, 3, func(s *Sim) {
		s.awaitQuiescence()
		before, began := s.effort(), s.loop.now
		n := s.leads(userKey("k/"))
		answered := false
		n.run(func() {
			n.table.Submit(&kv.Request{Verb: kv.VerbGet, Key: userKey("k/0")},
				func(r *kv.Response) { answered = r.Code == kv.CodeOK || r.Code == kv.CodeNotFound })
		})
		if !answered {
			s.fail("the leader of a quiescent range did not answer a get immediately")
		}
		s.wait(50 * time.Millisecond) // keep this short, or placement may move a leader
		if now := s.effort(); now != before {
			s.fail("a get woke quiescent groups: %d, %d before, since %s", now, before, began)
		}
	})
}

// awaitQuiescence stops the workload and waits until all groups are quiescent.
func (s *Sim) awaitQuiescence() {
	s.quiet = true
	s.within(20*time.Second, "rest", s.idle)
	s.quiesce()
}

// A long-idle cluster accepts a write immediately, and replaces a failed leader.
func TestAnIdleClusterWakes(t *testing.T) {
	testScenario(t, 3, func(s *Sim) {
		s.splitUp()
		s.awaitQuiescence()
		s.wait(time.Minute)
		for _, key := range []string{"k/1", "n/9", "t/9"} {
			s.acknowledged(200*time.Millisecond, key)
		}
		s.quiesce()
		s.wait(time.Minute)
		n := s.busiest()
		n.crash()
		s.leased(time.Second, n)
		s.acknowledged(200*time.Millisecond, "k/1")
		s.restart(n)
		s.leased(3*time.Second, nil)
	})
}

// acknowledged writes a key through its range's leader, and waits for the response.
func (s *Sim) acknowledged(d time.Duration, key string) {
	// A new leader holds its lease before it has loaded the range's locks. That counts toward d.
	var n *node
	d -= s.within(d, "a ready leader of "+key, func() bool {
		n = s.leads(userKey("%s", key))
		return n != nil
	})
	if n == nil {
		return
	}
	done := false
	n.run(func() {
		r := &kv.Request{Verb: kv.VerbPut, Key: userKey("%s", key), Value: []byte("v")}
		n.submit(r, func(r *kv.Response) { done = r.Code == kv.CodeOK })
	})
	s.within(d, "a write of "+key, func() bool { return done })
}

func TestTheLeaseOfATermDoesNotComeBack(t *testing.T) { testIdleScenario(t, abortedTransfer) }

// The message that tells the transferee to campaign is lost. The old leader has given up its lease
// for this term (R5), so it uses ReadIndex until it has forced a new term.
func TestATransferIsAbortedAndTriedAgain(t *testing.T) {
	testScenario(t, 3, func(s *Sim) {
		n := s.leads(userKey("k/"))
		id, _, _ := pick(n, userKey("k/"))
		if _, held := n.table.HoldsLease(id); !held {
			s.fail("scenario precondition failed: %s holds no lease", n)
			return
		}
		lost := 0
		s.net.block = func(_, _ ids.NodeID, m *multiraft.Message) bool {
			if m.Range == id && m.Raft != nil && m.Raft.GetType() == raftpb.MsgTimeoutNow {
				lost++
				return true
			}
			return false
		}
		s.startTransfer(n, id)
		s.within(time.Second, "dropping the message to campaign", func() bool { return lost > 0 })
		s.wait(7 * time.Second)
		if lost < 2 {
			s.fail("the transfer was tried %d times in 7 s", lost)
		}
		before, answered := s.counters["reads_by_index"], false
		n.run(func() {
			n.submit(&kv.Request{Verb: kv.VerbGet, Key: userKey("k/0")}, func(r *kv.Response) {
				answered = r.Code == kv.CodeOK || r.Code == kv.CodeNotFound
			})
		})
		s.within(time.Second, "a read without the lease", func() bool { return answered })
		if s.counters["reads_by_index"] == before {
			s.fail("the read was not confirmed by a quorum")
		}
		s.net.block = nil
		s.leased(5*time.Second, nil)
	})
}

// startTransfer transfers a range's leadership to another voter.
func (s *Sim) startTransfer(n *node, id ids.RangeID) *node {
	for _, f := range n.table.Reports() {
		if ids.RangeID(f.Descriptor_.RangeId) != id {
			continue
		}
		for _, r := range f.Descriptor_.Replicas {
			if ids.NodeID(r.NodeId) == n.id {
				continue
			}
			o := &metapb.Order{
				RangeId: uint64(id), Generation: f.Descriptor_.Generation, NodeId: r.NodeId,
				ReplicaId: r.ReplicaId, Kind: metapb.OrderKind_ORDER_KIND_TRANSFER_LEADER,
			}
			n.run(func() { s.runCommand(n, o) })
			return s.nodes[ids.NodeID(r.NodeId)]
		}
	}
	s.fail("%s does not lead %s", n, id)
	return nil
}

// The node is alive and responsive, but its log syncs never complete.
func TestAHangingDiskLosesItsLeaders(t *testing.T) {
	testScenario(t, 3, func(s *Sim) {
		s.splitUp()
		n := s.busiest()
		n.stalled, n.stalledAt = true, s.loop.now
		s.leased(diskStallTimeout+1500*time.Millisecond, n)
		s.wait(2 * time.Second)
		n.stalled = false
		n.wake()
		s.leased(3*time.Second, nil)
	})
}

// All processes stall repeatedly, each time for less than the lease support duration. No node may
// consider another dead.
func TestABusyNodeKeepsItsSupport(t *testing.T) {
	testScenario(t, 3, func(s *Sim) {
		s.splitUp()
		s.wait(time.Second)
		before := s.counters["promises_expired"]
		for i := range 60 {
			n := s.machines[i%3]
			n.pause()
			s.wait(140 * time.Millisecond)
			n.resume()
			s.wait(20 * time.Millisecond)
		}
		if now := s.counters["promises_expired"]; now != before {
			s.fail("%d promises ended although all nodes were live", now-before)
		}
	})
}

// A node that was starved of CPU for longer than the lease support duration processes its queued
// support requests before it withdraws support from any peer.
func TestAStarvedSupporterDoesNotWithdraw(t *testing.T) {
	testScenario(t, 3, func(s *Sim) {
		s.splitUp()
		for _, n := range s.machines {
			s.wait(time.Second)
			n.pause()
			s.wait(2 * nodelease.DefaultDuration)
			before := s.counters["promises_expired"]
			n.resume()
			s.wait(20 * time.Millisecond)
			if now := s.counters["promises_expired"]; now != before {
				s.fail("%s withdrew support from healthy nodes", n)
			}
		}
	})
}

// A node restarts while its lease support is still in effect. Its peers either wait for that
// support to expire, or learn of the node's new incarnation.
func TestANodeRestartsWithinItsPromises(t *testing.T) {
	testScenario(t, 3, func(s *Sim) {
		s.splitUp()
		for range 4 {
			n := s.busiest()
			n.crash()
			s.wait(20 * time.Millisecond)
			s.restart(n)
			s.leased(time.Second, nil)
			s.wait(2 * time.Second)
		}
	})
}

// After the restart no node remembers the lease support that it granted, so each waits for the
// maximum support duration.
func TestTheWholeClusterRestarts(t *testing.T) {
	testScenario(t, 5, func(s *Sim) {
		s.splitUp()
		for range 3 {
			for _, n := range s.machines {
				n.crash()
			}
			s.wait(50 * time.Millisecond)
			for _, n := range s.machines {
				s.restart(n)
			}
			s.leased(3*time.Second, nil)
			s.wait(time.Second)
		}
	})
}

// A node's wall clock is ten minutes off at startup, and also jumps while it runs. It must rejoin
// in both cases.
func TestANodeStartsWithTheWrongTime(t *testing.T) {
	for name, by := range map[string]time.Duration{
		"ahead": 10 * time.Minute, "behind": -10 * time.Minute,
	} {
		t.Run(name, func(t *testing.T) {
			testScenario(t, 3, func(s *Sim) {
				for _, n := range s.machines {
					n.physical.step(by) // the clock jumps while the node is running
					s.wait(time.Second)
					s.leased(time.Second, nil)
					n.crash()
					s.wait(time.Second)
					s.restart(n) // it trusts the wrong clock at first
					s.wait(2 * time.Second)
					other := s.machines[0]
					if other == n {
						other = s.machines[1]
					}
					s.cut(other, true) // so that n is needed for a quorum
					s.leased(2*time.Second, other)
					s.cut(other, false)
					n.physical.step(-by)
					s.wait(time.Second)
				}
			})
		})
	}
}

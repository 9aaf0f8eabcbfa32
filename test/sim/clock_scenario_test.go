package sim

import (
	"fmt"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server/clocksync"
)

// Scenarios for lease rule R9 and for frozen clocks. canary_lease_test.go verifies that each
// scenario fails when the rule that it tests is disabled.

// runIdleScenario runs a scenario on three idle nodes with a healthy network.
func runIdleScenario(t *testing.T, seed uint64, act func(s *Sim, n *node, id ids.RangeID)) error {
	t.Helper()
	o := undisturbed(seed, 3)
	o.Drift = 0
	return runScenario(t, o, func(s *Sim) {
		s.net.good()
		s.awaitQuiescence()
		s.holdPlacement()
		n := s.leads(userKey("k/"))
		if n == nil {
			s.fail("no leader")
			return
		}
		id, _, _ := pick(n, userKey("k/"))
		act(s, n, id)
	}).Err
}

// holdPlacement pauses placement until the scenario ends.
func (s *Sim) holdPlacement() {
	for s.err == nil && !s.admins.paused {
		if n := s.admins.driver(); n != nil {
			n.run(func() { s.admins.pause(n, true, func() {}) })
		}
		s.wait(time.Second)
	}
}

// testIdleScenario runs an idle scenario for several seeds.
func testIdleScenario(t *testing.T, act func(s *Sim, n *node, id ids.RangeID)) {
	t.Helper()
	for _, seed := range scenarioSeeds(301, 3) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			if err := runIdleScenario(t, seed, act); err != nil {
				t.Fatal(err)
			}
		})
	}
}

// get reads a key on a node, at a timestamp or at the current time, and reports whether the node
// answered promptly.
func (s *Sim) get(n *node, key string, at hlc.Timestamp) (served bool) {
	n.run(func() {
		n.submit(&kv.Request{Verb: kv.VerbGet, Key: userKey("%s", key), Timestamp: at},
			func(r *kv.Response) { served = r.Code == kv.CodeOK || r.Code == kv.CodeNotFound })
	})
	s.wait(20 * time.Millisecond)
	return served
}

// put writes a key on a node, if that node is the leader.
func (s *Sim) put(n *node, key string) {
	n.run(func() {
		n.submit(&kv.Request{Verb: kv.VerbPut, Key: userKey("%s", key), Value: []byte("v")},
			func(*kv.Response) {})
	})
	s.wait(20 * time.Millisecond)
}

// handOver transfers leadership to another node.
func (s *Sim) handOver(n *node, id ids.RangeID) *node {
	to := s.startTransfer(n, id)
	for range 100 {
		if to != nil && to.table.Leads(id) {
			return to
		}
		s.wait(time.Millisecond)
	}
	return to
}

// In transferToASlowClock, a leader whose clock is ahead serves a read and then transfers
// leadership. The new leader learns the read's timestamp only from the timestamps on frames.
func transferToASlowClock(s *Sim, n *node, id ids.RangeID) {
	n.physical.step(900 * time.Millisecond)
	n.physical.adopt(900 * time.Millisecond)
	s.wait(time.Second)
	s.get(n, "k/0", 0)
	s.put(s.handOver(n, id), "k/0")
}

func TestTransferToASlowClock(t *testing.T) { testIdleScenario(t, transferToASlowClock) }

// stampIsRefused moves the clocks of the leader and one follower further ahead than the third node
// tolerates. That node must drop the message that tells it to campaign.
func stampIsRefused(s *Sim, n *node, id ids.RangeID) {
	to := s.targetOf(n, id)
	for _, m := range s.machines {
		if m != to {
			m.physical.step(clocksync.MaxAhead + 500*time.Millisecond)
			m.physical.adopt(clocksync.MaxAhead + 500*time.Millisecond)
		}
	}
	s.wait(400 * time.Millisecond) // wait for the persisted clock bounds to catch up
	s.get(n, "k/0", 0)
	s.startTransfer(n, id)
	s.wait(30 * time.Millisecond)
	s.put(to, "k/0")
	s.wait(100 * time.Millisecond)
	to.physical.step(clocksync.MaxAhead + 500*time.Millisecond)
	to.physical.adopt(clocksync.MaxAhead + 500*time.Millisecond)
}

func TestFrameWithRejectedStampIsDropped(t *testing.T) { testIdleScenario(t, stampIsRefused) }

// targetOf returns the node that startTransfer would choose.
func (s *Sim) targetOf(n *node, id ids.RangeID) *node {
	for _, m := range s.voters()[id] {
		if m != n {
			return m
		}
	}
	s.fail("%s has no other voter", id)
	return n
}

// In slowSupporters, an isolated leader whose clock is ahead serves reads until its lease expires.
// The other nodes last saw its clock before the partition.
func slowSupporters(s *Sim, n *node, id ids.RangeID) {
	n.physical.step(900 * time.Millisecond)
	n.physical.adopt(900 * time.Millisecond)
	s.wait(time.Second)
	s.cut(n, true)
	for range 8 {
		s.get(n, "k/0", 0)
		// above the lease's timestamp ceiling, but below the clock bound
		s.get(n, "k/1", hlc.New(n.physical.Wall()+1500, 0))
	}
	s.leased(time.Second, n)
	if next := s.leads(userKey("k/")); next != nil && next != n {
		s.put(next, "k/0")
	}
	for _, m := range s.machines {
		if m != n {
			s.put(m, "k/0")
		}
	}
	s.cut(n, false)
}

func TestTheNextLeaderHasASlowClock(t *testing.T) { testIdleScenario(t, slowSupporters) }

// In readInTheFuture, the leader serves a read ahead of its clock, and then a write.
func readInTheFuture(s *Sim, n *node, _ ids.RangeID) {
	s.wait(time.Second)
	if !s.get(n, "k/0", hlc.New(n.physical.Wall()+100, 0)) {
		s.fail("no read below the ceiling was served")
	}
	s.put(n, "k/0")
}

func TestAWriteLandsAboveAFutureRead(t *testing.T) { testIdleScenario(t, readInTheFuture) }

// abortedTransfer checks that a leader does not reacquire its lease in the same term after an
// aborted transfer. See also TestATransferIsAbortedAndTriedAgain.
func abortedTransfer(s *Sim, n *node, id ids.RangeID) {
	s.net.block = func(_, _ ids.NodeID, m *multiraft.Message) bool {
		return m.Raft != nil && m.Raft.GetType() == raftpb.MsgTimeoutNow
	}
	term, _ := n.table.HoldsLease(id)
	s.startTransfer(n, id)
	s.wait(50 * time.Millisecond)
	for range 300 {
		if now, held := n.table.HoldsLease(id); held && now == term {
			s.fail("the lease of term %d was reacquired after a transfer began", term)
		}
		s.wait(10 * time.Millisecond)
	}
	s.net.block = nil
}

// transferOutOfReach isolates the old leader once it has told the transferee to campaign. The third
// node must vote without waiting for its support for the old leader to expire (lease rule R5).
func transferOutOfReach(s *Sim, n *node, id ids.RangeID) {
	told := false
	s.net.block = func(from, to ids.NodeID, m *multiraft.Message) bool {
		if m.Raft != nil && m.Raft.GetType() == raftpb.MsgTimeoutNow {
			told = true
			return false
		}
		return told && (from == n.id || to == n.id)
	}
	to := s.startTransfer(n, id)
	s.within(50*time.Millisecond, "a transfer without the old leader", func() bool {
		_, held := to.table.HoldsLease(id)
		return told && held
	})
	s.put(to, "k/0")
	s.get(n, "k/0", 0)
	s.net.block = nil
}

func TestATransferNeedsNoVoteOfTheOldLeader(t *testing.T) { testIdleScenario(t, transferOutOfReach) }

// frozenMachine returns a scenario in which a hypervisor freezes an isolated leader and its clocks
// until its lease support has expired, and then resumes it and corrects the wall clock.
func frozenMachine(length time.Duration) func(s *Sim, n *node, id ids.RangeID) {
	return func(s *Sim, n *node, id ids.RangeID) {
		s.wait(time.Second)
		s.cut(n, true)
		n.pause()
		n.physical.freeze()
		s.wait(length)
		n.physical.thaw()
		n.resume()
		for range 400 {
			for _, m := range s.machines {
				if m != n && m.table.Leads(id) {
					s.put(m, "k/1")
				}
			}
			n.run(func() { n.leasesMoved = true })
			s.wait(time.Millisecond)
		}
		s.cut(n, false)
	}
}

func TestAFrozenMachineHoldsNoLease(t *testing.T) {
	for _, ms := range []int{15, 30, 60, 90, 120, 200, 400, 5000} {
		t.Run(fmt.Sprint(ms), func(t *testing.T) {
			testIdleScenario(t, frozenMachine(time.Duration(ms)*time.Millisecond))
		})
	}
}

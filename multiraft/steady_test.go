package multiraft

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

const oneTick = defaultTickInterval

// steadyGroup is a group led by node 1 that has been writing once per tick.
type steadyGroup struct {
	*leases
	leader *machine
	writes int
}

// newSteadyGroup returns just after a tick, with the last write's commit notification held if the
// workers are crowded.
func newSteadyGroup(t testing.TB, crowded bool) *steadyGroup {
	l := newLeases(t, 3, func(cfg *Config) {
		if crowded {
			cfg.CrowdedGroups = 1
		}
	})
	l.bootstrap(7, 1, 2, 3)
	s := &steadyGroup{leases: l, leader: l.lead(7, 1)}
	l.pass(time.Second - l.now%oneTick)
	s.writeEachTick(2 * electionTicks)
	return s
}

func (s *steadyGroup) write() {
	s.writes++
	s.leader.propose(fmt.Sprint("write ", s.writes))
}

func (s *steadyGroup) writeEachTick(ticks int) {
	for range ticks {
		s.write()
		s.pass(oneTick)
	}
}

// ticksUntil counts the ticks until done returns true, up to a limit. Each is preceded by a write
// if writing is set.
func (s *steadyGroup) ticksUntil(writing bool, done func() bool) (ticks int) {
	for ; !done() && ticks < 10*electionTicks; ticks++ {
		if writing {
			s.write()
		}
		s.pass(oneTick)
	}
	return ticks
}

func TestSteadyLeaderOmitsMessages(t *testing.T) {
	t.Parallel()
	const ticks = 4 * electionTicks
	for crowded, wantNotifications := range map[bool]int{false: ticks, true: 0} {
		s := newSteadyGroup(t, crowded)
		term, heartbeats, notifications := s.leader.status().Term, 0, 0
		s.drop = func(_, to ids.NodeID, m *Message) bool {
			switch {
			case to != 2:
			case m.Raft.GetType() == raftpb.MsgHeartbeat:
				heartbeats++
			case len(m.Raft.GetEntries()) == 0:
				notifications++
			}
			return false
		}
		s.writeEachTick(ticks)
		if heartbeats != wantNotifications/electionTicks || notifications != wantNotifications {
			t.Errorf("crowded %v: %d heartbeats and %d commit notifications in %d ticks",
				crowded, heartbeats, notifications, ticks)
		}
		if st := s.leader.status(); !st.IsLeader || st.Term != term {
			t.Errorf("crowded %v: the leader of term %d became %+v", crowded, term, st)
		}
	}
}

// Clients send reads that are a second old to followers.
func TestFollowersOfACrowdedWorkerLagLessThanASecond(t *testing.T) {
	t.Parallel()
	for extra := range crowdedCommitTicks { // end at each distance from the last commit index
		s := newSteadyGroup(t, true)
		follower := s.nodes[2].machines[7]
		applies := follower.applies
		s.writeEachTick(electionTicks)
		if n := follower.applies - applies; n > electionTicks/crowdedCommitTicks {
			t.Errorf("the follower applied %d times in %d ticks", n, electionTicks)
		}
		s.writeEachTick(extra)
		behind := int(s.leader.index - follower.index) // one entry per tick
		for _, n := range s.nodes {
			n.host.cfg.CrowdedGroups = 0 // stay crowded, as if other groups kept writing
		}
		ticks := behind + s.ticksUntil(false, func() bool { return follower.index == s.leader.index })
		if lag := time.Duration(ticks) * oneTick; lag > 700*time.Millisecond {
			t.Errorf("the follower applied a write after %v", lag)
		}
		if s.pass(oneTick); !s.quiescent() {
			t.Error("the group did not quiesce")
		}
	}
}

// The leader's node keeps its support, so only CheckQuorum can end its term. The check that ends
// the current election timeout still passes, and the next one must fail.
func TestSteadyLeaderThatIsCutOffStepsDownInTime(t *testing.T) {
	t.Parallel()
	for _, elapsed := range []int{1, electionTicks / 2, electionTicks - 1} {
		s := newSteadyGroup(t, false)
		s.writeEachTick(electionTicks + elapsed - s.leader.g.ticks)
		s.drop = func(_, to ids.NodeID, _ *Message) bool { return to == 1 }
		s.write()
		ticks := s.ticksUntil(false, func() bool { return !s.leader.status().IsLeader })
		if want := 2*electionTicks - elapsed; ticks != want {
			t.Errorf("stepped down after %d ticks, want %d", ticks, want)
		}
	}
}

func TestFailoverFromACrowdedLeaderTakesNoLonger(t *testing.T) {
	t.Parallel()
	failover := func(crowded bool) time.Duration {
		s := newSteadyGroup(t, crowded)
		began, written := s.now, s.leader.log
		s.nodes[1].crash()
		if next := s.leases.leader(7); !slices.Equal(next.log, written) {
			t.Errorf("crowded %v: the new leader serves with %q, want %q", crowded, next.log, written)
		}
		return s.now - began
	}
	if got, want := failover(true), failover(false); got > want {
		t.Errorf("failover took %v, but %v on a worker that is not crowded", got, want)
	}
}

// steadyAfterLostAppend loses an append, after which Raft probes and waits for a heartbeat
// response. It describes the violation, if there is one.
func steadyAfterLostAppend(t testing.TB) string {
	s := newSteadyGroup(t, true)
	s.leader.do(func() { s.leader.g.reportUnreachable(3) })
	s.drop = func(_, to ids.NodeID, _ *Message) bool { return to == 3 }
	s.write()
	s.runUntilIdle()
	s.heal()
	lost, follower := s.leader.status().LastIndex, s.nodes[3].machines[7]
	ticks := s.ticksUntil(true, func() bool { return follower.status().LastIndex >= lost })
	if ticks > crowdedSteadyTicks+heartbeatTicks {
		return fmt.Sprintf("a lost append was resent after %d ticks", ticks)
	}
	return ""
}

// steadyAfterAwaitedEntry commits an entry that is not a plain write. It describes the violation,
// if there is one.
func steadyAfterAwaitedEntry(t testing.TB) string {
	s := newSteadyGroup(t, true)
	s.leader.propose("awaited")
	follower := s.nodes[2].machines[7]
	ticks := s.ticksUntil(false, func() bool { return slices.Contains(follower.log, "awaited") })
	if ticks > 1 {
		return fmt.Sprintf("the follower applied an awaited entry after %d ticks", ticks)
	}
	return ""
}

// crashAfterPacedBarrier restarts a follower that has acknowledged a barrier entry, which must know
// of every earlier commit. It describes the violation, if there is one.
func crashAfterPacedBarrier(t testing.TB) string {
	s := newSteadyGroup(t, true)
	n := s.nodes[2]
	n.machines[7].g.cfg.IsBarrier = func(payload []byte) bool { return string(payload) == "awaited" }
	s.write() // so that the next append is not due to carry the commit index
	s.runUntilIdle()
	committed := s.leader.index
	s.leader.put("awaited")
	n.crash()
	n.restart()
	n.poll()
	if knows := n.machines[7].status().Commit; knows < committed {
		return fmt.Sprintf("a follower with the barrier knows commit index %d, not %d", knows, committed)
	}
	return ""
}

func TestOmittedCommitIndexesCoverBoundedBytes(t *testing.T) {
	t.Parallel()
	s := newSteadyGroup(t, true)
	const perBacklog = 4
	for i := range 4 * perBacklog {
		s.leader.put(fmt.Sprint(i, strings.Repeat("x", maxBacklogBytes/perBacklog)))
		behind := s.leader.index - s.nodes[2].machines[7].status().Commit
		if i >= perBacklog && behind > perBacklog {
			t.Fatalf("the follower's commit index is %d entries behind", behind)
		}
	}
}

func TestSteadyLeaderOmitsNothingThatIsNeeded(t *testing.T) {
	t.Parallel()
	for _, scenario := range []func(testing.TB) string{
		steadyAfterLostAppend, steadyAfterAwaitedEntry, crashAfterPacedBarrier,
	} {
		if violation := scenario(t); violation != "" {
			t.Error(violation)
		}
	}
}

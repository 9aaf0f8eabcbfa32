package multiraft

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// newRestingGroup returns a group whose leader rests, on nodes that stay crowded.
func newRestingGroup(t *testing.T) *steadyGroup {
	t.Helper()
	s := newSteadyGroup(t, true)
	s.mayLag = true
	s.setCrowdedGroups(0)
	s.writeEachTick(1)
	if !s.quiescent() || s.follower().index == s.leader.index {
		t.Fatal("the leader does not rest")
	}
	return s
}

func (s *steadyGroup) setCrowdedGroups(groups int) {
	for _, n := range s.nodes {
		n.host.cfg.CrowdedGroups = groups
	}
}

func (s *steadyGroup) follower() *machine { return s.nodes[2].machines[7] }

func (s *steadyGroup) ticksUntilFollowerApplies() (ticks int) {
	for ; s.follower().index != s.leader.index && ticks < 4*owedTicks; ticks++ {
		s.pass(oneTick)
	}
	return ticks
}

func TestAWriteThatIsAloneInItsGroupTakesAboutFourMessages(t *testing.T) {
	t.Parallel()
	const writes = 60
	s, messages := newRestingGroup(t), 0
	s.drop = func(ids.NodeID, ids.NodeID, *Message) bool { messages++; return false }
	for range writes {
		s.write()
		s.pass(time.Second)
	}
	if messages > writes*9/2 {
		t.Errorf("%d messages for %d writes", messages, writes)
	}
}

func TestARestingLeaderSendsItsCommitIndexInTime(t *testing.T) {
	t.Parallel()
	for writes := 0; writes <= owedTicks; writes += 7 {
		s := newRestingGroup(t)
		s.writeEachTick(writes)
		behind := int(s.leader.index - s.follower().index) // one entry per tick
		if ticks := behind + s.ticksUntilFollowerApplies(); ticks > 2*owedTicks+crowdedSteadyTicks {
			t.Errorf("the follower applied a write after %d ticks", ticks)
		}
		if s.pass(2 * oneTick); !s.leader.g.MaySleep() {
			t.Error("the group cannot sleep")
		}
	}
}

func TestWhatEndsARest(t *testing.T) {
	t.Parallel()
	for name, event := range map[string]func(*steadyGroup){
		"the node is not crowded": func(s *steadyGroup) { s.setCrowdedGroups(defaultCrowdedGroups) },
		"a follower read":         func(s *steadyGroup) { s.mayLag = false },
		"another kind of entry":   func(s *steadyGroup) { s.leader.put("awaited") },
		"a transfer":              func(s *steadyGroup) { s.leader.do(func() { s.leader.g.TransferLeader(3) }) },
	} {
		s := newRestingGroup(t)
		event(s)
		if ticks := s.ticksUntilFollowerApplies(); ticks > crowdedSteadyTicks {
			t.Errorf("%s: the follower applied after %d ticks", name, ticks)
		}
	}
}

func TestLargeWritesInOtherGroupsShortenARest(t *testing.T) {
	t.Parallel()
	s := newRestingGroup(t)
	other := ids.RangeID(7 + len(s.nodes[1].host.workers)) // on the same worker
	s.bootstrap(other, 1, 2, 3)
	busy := s.lead(other, 1)
	s.writeEachTick(1)
	const perTick = maxOwedBytes / 8
	written := 0
	for ; s.follower().index != s.leader.index && written < 4*maxOwedBytes; written += perTick {
		busy.propose(fmt.Sprint(written, strings.Repeat("x", perTick)))
		s.pass(oneTick)
	}
	if written > 2*maxOwedBytes+crowdedSteadyTicks*perTick {
		t.Errorf("the worker appended %d bytes during one rest", written)
	}
}

func TestFailoverFromARestingLeaderTakesNoLongerAndLosesNothing(t *testing.T) {
	t.Parallel()
	failover := func(s *steadyGroup) time.Duration {
		began, written := s.now, s.leader.log
		s.nodes[1].crash()
		if next := s.leases.leader(7); !slices.Equal(next.log, written) {
			t.Errorf("the new leader serves with %q, want %q", next.log, written)
		}
		return s.now - began
	}
	awake := newSteadyGroup(t, false)
	awake.writeEachTick(1)
	if got, want := failover(newRestingGroup(t)), failover(awake); got > want {
		t.Errorf("failover took %v, but %v from a leader that is awake", got, want)
	}
}

func TestARestingLeaderThatIsCutOffStepsDown(t *testing.T) {
	t.Parallel()
	s := newRestingGroup(t)
	s.isolate(1)
	if ticks := s.ticksUntil(false, func() bool { return !s.leader.status().IsLeader }); ticks >= owedTicks {
		t.Errorf("stepped down after %d ticks", ticks)
	}
}

func TestOwedTicksStandForAtMostMaxOwedBytes(t *testing.T) {
	t.Parallel()
	for perTick := 1 << 10; perTick < maxOwedBytes/crowdedCommitTicks; perTick += perTick / 8 {
		s, appended := &worker{}, 0
		for ; s.commitClock < owedTicks; s.advanceCommitClock() {
			s.appendedBytes += perTick
			appended += perTick
		}
		if appended > maxOwedBytes+perTick {
			t.Errorf("at %d bytes per tick, a leader may owe %d bytes", perTick, appended)
		}
	}
}

package multiraft

import (
	"fmt"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// Every response is a second late, as on an overloaded node.
func TestSlowAppendsCauseNoHeartbeats(t *testing.T) {
	t.Parallel()
	s := newSteadyGroup(t, true)
	s.bootstrap(8, 1, 2, 3)
	rare := s.lead(8, 1)
	s.writeEachTick(2 * electionTicks)
	const ticks = 6 * electionTicks
	var due [ticks + electionTicks + 1][]Frame
	tick, heartbeats := 0, 0
	s.drop = func(from, to ids.NodeID, m *Message) bool {
		if m.Raft.GetType() == raftpb.MsgHeartbeat {
			heartbeats++
		}
		if at := tick + min(1+tick/2, electionTicks); to == 1 {
			due[at] = append(due[at], Frame{From: from, Messages: []Message{*m}})
		}
		return to == 1
	}
	before := rare.index
	for ; tick < ticks; tick++ {
		for _, f := range due[tick] {
			s.nodes[1].host.Receive(f)
		}
		if tick == ticks/2 {
			rare.propose("rare")
		}
		s.writeEachTick(1)
	}
	if heartbeats != 0 || rare.index != before+1 {
		t.Errorf("%d heartbeats, and %d entries committed", heartbeats, rare.index-before)
	}
}

// The followers' nodes keep answering another group, and supporting the leader.
func TestCrowdedLeaderThatCannotReplicateStepsDown(t *testing.T) {
	t.Parallel()
	for _, otherGroupWorks := range []bool{false, true} {
		s := newSteadyGroup(t, true)
		s.bootstrap(8, 1, 2, 3)
		other := s.lead(8, 1)
		s.writeEachTick(2 * electionTicks)
		s.drop = func(_, to ids.NodeID, m *Message) bool { return to == 1 && m.Range == 7 }
		ticks := s.ticksUntil(true, func() bool {
			if otherGroupWorks {
				other.propose(fmt.Sprint("other ", s.writes))
			}
			return !s.leader.status().IsLeader
		})
		if ticks > 2*electionTicks+crowdedSteadyTicks {
			t.Errorf("other group works: %v; stepped down after %d ticks", otherGroupWorks, ticks)
		}
	}
}

func TestCrowdingIsJudgedPerNode(t *testing.T) {
	t.Parallel()
	const groups = 4
	l := newLeases(t, 3, func(cfg *Config) { cfg.Workers, cfg.CrowdedGroups = groups, groups })
	var leaders []*machine
	for r := range ids.RangeID(groups) {
		l.bootstrap(r+1, 1, 2, 3)
		leaders = append(leaders, l.lead(r+1, 1))
	}
	for _, writing := range []int{groups, groups - 1} {
		for tick := range 3 {
			for _, m := range leaders[:writing] {
				m.propose(fmt.Sprint(writing, tick))
			}
			l.pass(oneTick)
		}
		for _, m := range leaders {
			if crowded := m.g.worker.crowded; crowded != (writing == groups) {
				t.Errorf("%d groups are writing, and crowded is %v", writing, crowded)
			}
		}
	}
}

// Each group writes once per 200 ms. An entry needs four messages.
func TestMessageBudgetOfManyGroups(t *testing.T) {
	t.Parallel()
	const groups, ticks = 2 * defaultCrowdedGroups, 2 * electionTicks
	l := newLeases(t, 3, nil)
	var leaders []*machine
	for r := range ids.RangeID(groups) {
		l.bootstrap(r+1, 1, 2, 3)
		leaders = append(leaders, l.lead(r+1, ids.NodeID(r%3+1)))
	}
	messages := 0
	l.drop = func(ids.NodeID, ids.NodeID, *Message) bool { messages++; return false }
	for tick := range 2 * ticks {
		if tick == ticks {
			messages = 0
		}
		for i := tick % 2; i < groups; i += 2 {
			leaders[i].propose(fmt.Sprint(tick))
		}
		l.pass(oneTick)
	}
	if entries := groups * ticks / 2; messages > 4*entries {
		t.Errorf("%d messages for %d entries", messages, entries)
	}
}

//go:build canary

package multiraft

import (
	"slices"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/ids"
)

// Each scenario must end in a violation when its rule is switched off. Not parallel, because the
// switch is global. Run with: go test -tags canary -run Switched ./multiraft
func TestSwitchedOffRulesOfTheLeaseShow(t *testing.T) {
	for _, s := range ruleScenarios() {
		t.Run(s.name, func(t *testing.T) {
			canary.Plant(s.off)
			defer canary.Plant("")
			wrong := s.tell(t)
			if wrong == "" {
				t.Fatalf("planted bug %s was not detected", s.off)
			}
			t.Log(wrong)
		})
	}
}

// Without the divergence check, or if two histories share a term, the range keeps running after a
// loss and overwrites the returning replica's writes. Not parallel, because the switch is global.
// Run with: go test -tags canary -run Planted ./multiraft
func TestPlantedDivergenceIsMissed(t *testing.T) {
	led := map[canary.Bug]ids.NodeID{canary.ContestIgnored: 1, canary.TermsCounted: 3}
	for bug, first := range led {
		t.Run(string(bug), func(t *testing.T) { missDivergence(t, bug, first) })
	}
}

func missDivergence(t *testing.T, bug canary.Bug, first ids.NodeID) {
	canary.Plant(bug)
	defer canary.Plant("")
	l := newLossOf(t, 400, true, first)
	l.drop = nil
	l.nodes[1].restart()
	l.tick(20)
	m := l.nodes[1].machines[7]
	if len(l.divergences) != 0 || m.status().Halted || slices.Contains(m.log, l.lost[0]) {
		t.Fatalf("planted bug %s was not detected: %d divergences", bug, len(l.divergences))
	}
}

// A configuration change is a barrier for the previous one. The scenarios must end in a violation
// when a barrier does not make the commit index durable. Not parallel, because the switch is
// global. Run with: go test -tags canary -run Planted ./multiraft
func TestPlantedBarrierBugShows(t *testing.T) {
	for name, tell := range map[string]func(testing.TB) string{
		"killed":    killedBehindTwoChanges,
		"power cut": powerCutBehindTwoChanges,
	} {
		t.Run(name, func(t *testing.T) {
			canary.Plant(canary.SealForgetsCommit)
			defer canary.Plant("")
			wrong := tell(t)
			if wrong == "" {
				t.Fatalf("planted bug %s was not detected", canary.SealForgetsCommit)
			}
			t.Log(wrong)
		})
	}
}

// Not parallel, because the switch is global.
func TestPlantedSteadyLeaderOmitsTooMuch(t *testing.T) {
	for bug, scenario := range map[canary.Bug]func(testing.TB) string{
		canary.SteadyIgnoresStall:   steadyAfterLostAppend,
		canary.SteadyHoldsAnyCommit: steadyAfterAwaitedEntry,
		canary.BarrierOmitsCommit:   crashAfterPacedBarrier,
	} {
		t.Run(string(bug), func(t *testing.T) {
			canary.Plant(bug)
			defer canary.Plant("")
			violation := scenario(t)
			if violation == "" {
				t.Fatalf("planted bug %s was not detected", bug)
			}
			t.Log(violation)
		})
	}
}

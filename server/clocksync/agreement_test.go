package clocksync

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/test/testseed"
)

const tenMinutes = 10 * time.Minute

// Offsets are relative to the local clock.
func TestChooseInitial(t *testing.T) {
	t.Parallel()
	starts := func(d time.Duration) Vote { return Vote{Offset: d, Floor: -time.Hour} }
	runs := func(d time.Duration) Vote { return Vote{Offset: d, Synchronized: true} }
	near := 300 * time.Millisecond
	for name, c := range map[string]struct {
		own          time.Duration
		answers      []Vote
		nodes        int
		timedOut     bool
		offset       time.Duration
		agreed, done bool
	}{
		"one of two others agrees": {
			answers: []Vote{runs(near)}, nodes: 3, agreed: true, done: true},
		"the first peer disagrees: wait for the second": {
			answers: []Vote{runs(tenMinutes)}, nodes: 3},
		"both peers agree with each other, but not with this node": {
			answers: []Vote{runs(-tenMinutes), runs(near - tenMinutes)}, nodes: 3,
			offset: -tenMinutes, agreed: true, done: true},
		"both others are starting, too": {
			answers: []Vote{starts(tenMinutes), starts(tenMinutes + near)}, nodes: 3,
			offset: tenMinutes, agreed: true, done: true},
		"a peer with a wrong clock responds first": {
			answers: []Vote{runs(tenMinutes), starts(near)}, nodes: 3,
			agreed: true, done: true},
		"the only peer that answers is running": {
			answers: []Vote{runs(tenMinutes)}, nodes: 3, timedOut: true,
			offset: tenMinutes, agreed: true, done: true},
		"a running peer outweighs a starting one": {
			answers: []Vote{starts(tenMinutes), runs(-tenMinutes)}, nodes: 3,
			offset: -tenMinutes, agreed: true, done: true},
		"two starting nodes disagree: the earlier clock wins": {
			answers: []Vote{starts(-tenMinutes)}, nodes: 3, timedOut: true,
			offset: -tenMinutes, agreed: true, done: true},
		"two starting nodes disagree, and this one is earlier": {
			answers: []Vote{starts(tenMinutes)}, nodes: 3, timedOut: true,
			agreed: true, done: true},
		"no peer responds": {nodes: 3, timedOut: true, done: true},
		"two of five agree, three are down": {
			answers: []Vote{starts(near)}, nodes: 5, timedOut: true, agreed: true, done: true},
		"two of five are not a majority": {answers: []Vote{starts(near)}, nodes: 5},
		"a recorded bound ahead of the clock is this node's vote": {
			own: tenMinutes, answers: []Vote{starts(tenMinutes + near)}, nodes: 3,
			offset: tenMinutes, agreed: true, done: true},
	} {
		offset, agreed, done := chooseInitial(starts(c.own), c.answers, c.nodes, c.timedOut)
		close := (offset - c.offset).Abs() <= near
		if done != c.done || done && (agreed != c.agreed || agreed && !close) {
			t.Errorf("%s: offset %v, agreed %v, done %v", name, offset, agreed, done)
		}
	}
}

func TestChooseRunning(t *testing.T) {
	t.Parallel()
	runs := func(d time.Duration) Vote { return Vote{Offset: d, Synchronized: true} }
	for name, c := range map[string]struct {
		answers  []Vote
		nodes    int
		outvoted bool
	}{
		"the majority disagrees":         {[]Vote{runs(tenMinutes), runs(tenMinutes)}, 3, true},
		"the majority agrees":            {[]Vote{runs(0), runs(5 * time.Millisecond)}, 3, false},
		"one of two peers disagrees":     {[]Vote{runs(tenMinutes)}, 3, false},
		"peers are still starting":       {[]Vote{{Offset: tenMinutes}, {Offset: tenMinutes}}, 3, false},
		"peers disagree with each other": {[]Vote{runs(tenMinutes), runs(-tenMinutes)}, 3, false},
		"no peer responds":               {nil, 3, false},
		"three of five":                  {[]Vote{runs(-5e9), runs(-5e9), runs(-5e9), runs(0)}, 5, true},
	} {
		if _, outvoted := chooseRunning(c.answers, c.nodes); outvoted != c.outvoted {
			t.Errorf("%s: outvoted %v", name, outvoted)
		}
	}
}

func TestLargestGroupMatchesBruteForce(t *testing.T) {
	t.Parallel()
	seed := testseed.One(t)
	t.Logf("seed %d", seed)
	random := rand.New(rand.NewPCG(seed, 0))
	for range 2000 {
		votes := make([]Vote, 1+random.IntN(7))
		for i := range votes {
			votes[i].Offset = time.Duration(random.IntN(6)) * Tolerance / 2
		}
		size, earliest := 0, time.Duration(0)
		for set := 1; set < 1<<len(votes); set++ {
			n, lo, hi := 0, time.Duration(1<<62), time.Duration(-1)
			for i, v := range votes {
				if set>>i&1 == 1 {
					n, lo, hi = n+1, min(lo, v.Offset), max(hi, v.Offset)
				}
			}
			if hi-lo <= Tolerance && (n > size || n == size && lo < earliest) {
				size, earliest = n, lo
			}
		}
		median, n := largestGroup(votes)
		if n != size || median < earliest || median > earliest+Tolerance {
			t.Fatalf("%v: %d around %v, want %d from %v", votes, n, median, size, earliest)
		}
	}
}

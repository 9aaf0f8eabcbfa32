package core

import (
	"testing"
	"time"

	"pgregory.net/rapid"
)

func TestOverlappingWaitsCountOnce(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var parent Trace
		child, covered := Trace{Parent: &parent}, map[time.Duration]bool{}
		var now time.Duration
		for range rapid.IntRange(1, maxIntervals).Draw(t, "waits") {
			now += time.Duration(rapid.IntRange(0, 9).Draw(t, "later"))
			from := max(now-time.Duration(rapid.IntRange(0, 30).Draw(t, "length")), 0)
			child.AddWait(WaitLeader, from, now)
			for at := from; at < now; at++ {
				covered[at] = true
			}
		}
		want := time.Duration(len(covered))
		if child.Waited(WaitLeader) != want || parent.Waited(WaitLeader) != want {
			t.Fatalf("waited %d, and the parent %d, want %d",
				child.Waited(WaitLeader), parent.Waited(WaitLeader), want)
		}
	})
}

func TestATraceRemembersFewWaits(t *testing.T) {
	var trace Trace
	for i := range time.Duration(1000) {
		trace.AddWait(WaitLocks, 10*i, 10*i+1)
	}
	if n := len(trace.waits[WaitLocks].recent); n > maxIntervals || trace.Waited(WaitLocks) != 1000 {
		t.Errorf("%d intervals, with a total of %d", n, trace.Waited(WaitLocks))
	}
	if trace.AddWait(WaitLocks, 0, 10_000); trace.Waited(WaitLocks) > 10_000 {
		t.Errorf("waited %d of 10,000", trace.Waited(WaitLocks))
	}
}

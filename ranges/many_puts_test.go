package ranges

import (
	"fmt"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// A busy node writes to each of its ranges once in two seconds. Package multiraft has the budget
// for messages. Not parallel, because it counts allocations.
func TestBudgetsOfPutsOnManyRanges(t *testing.T) {
	const count, steps = 2 * busyWrites, 2 * busyIdleSteps
	reports := 0
	w := threeNodes(t, func(c *Config) { c.OnReport = func(*metapb.RangeFact) { reports++ } })
	for i := count - 1; i > 0; i-- {
		w.split(2, fmt.Sprintf("%04d", i))
	}
	w.tick(5)
	n, puts := w.leader(2), 0
	step := func() {
		for range busyWrites {
			req := n.putRequest(fmt.Sprintf("%04d/%d", puts%count, puts), "v")
			req.Flags = kv.FlagBlind
			n.table.Submit(req, func(r *kv.Response) { wantCode(t, r, kv.CodeOK) })
			puts++
		}
		w.runUntilIdle()
		w.wall += time.Second.Milliseconds()
		n.table.Maintain()
		w.runUntilIdle()
	}
	for range steps / 2 {
		step()
	}
	reports = 0
	before, _ := n.table.BlindPuts()
	allocations := testing.AllocsPerRun(steps-1, step) / busyWrites
	blind, _ := n.table.BlindPuts()
	lookups := 1 - float64(blind-before)/(steps*busyWrites)
	reported := float64(reports) / (steps * busyWrites)
	t.Logf("per put: %.0f allocations, %.3f lookups, %.3f reports", allocations, lookups, reported)
	if allocations > 200 && !instrumented || lookups > 0.04 || reported > 0.02 {
		t.Error("want at most 200 allocations, 0.04 lookups and 0.02 reports")
	}
	if w.maintain(3); n.table.recentBytes.Load() != 0 {
		t.Errorf("the idle node keeps %d bytes of recent writes", n.table.recentBytes.Load())
	}
}

// Thousands of full ranges with estimates are queued ahead of a range that gets real garbage.
func TestEstimatesDoNotDelayKnownGarbage(t *testing.T) {
	t.Parallel()
	w := oneNode(t, func(c *Config) { c.BlindAfter, c.GCWindow = 1, time.Minute })
	n := w.nodes[1]
	for range 3000 {
		n.table.gcQueue.add(gcQueueEntry{size: n.table.cfg.RangeSize, kind: possibleGarbage})
	}
	for i := range 100 {
		n.putBlind(fmt.Sprint(i), "v")
	}
	if queued := n.table.replica(2).maint.gcQueued; queued != [gcKinds]bool{possibleGarbage: true} {
		t.Errorf("a range with only inserts is in the queues %v", queued)
	}
	n.put("0", "overwritten")
	if w.maintain(75); w.stats(2).Versions != 100 {
		t.Errorf("the overwritten version is still there: %+v", w.stats(2))
	}
}

func TestKnownGarbageDoesNotStarveEstimates(t *testing.T) {
	t.Parallel()
	var q gcQueue
	q.add(gcQueueEntry{kind: possibleGarbage})
	for range possibleEvery {
		q.add(gcQueueEntry{size: sparseBytes, kind: sparseGarbage})
		q.due(0, 1)
	}
	if len(q.lists[possibleGarbage]) > 0 {
		t.Error("the range with estimates is still queued")
	}
}

package kvservice

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/activity"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges"
)

func TestTheReaderLeavesLookupsToOthersOnlyWhileTheyAreSlow(t *testing.T) {
	t.Parallel()
	var now, cost time.Duration
	var jobs []func()
	c := &stream{k: &Service{cfg: Config{
		Activity: activity.New(activity.Config{Now: func() time.Duration { return now }}),
		Offload:  func(job func()) bool { jobs = append(jobs, job); return true },
		Submit: func(batch []ranges.Call) {
			if now += cost; batch[0].Request == nil {
				t.Error("a job shares the reader's batch")
			}
		},
	}}}
	for _, step := range []struct {
		verb      kv.Verb
		cost      time.Duration
		offloaded int // of 100
	}{
		{kv.VerbGet, 0, 0}, {kv.VerbGet, 2 * slowLookup, 99}, {kv.VerbPut, 2 * slowLookup, 100},
		{kv.VerbReserve, 2 * slowLookup, 0}, {kv.VerbGet, 0, offloadedBatches},
	} {
		offloaded := 0
		cost = step.cost
		for range 100 {
			batch := []ranges.Call{{Request: &kv.Request{Verb: step.verb}}}
			c.run(batch)
			for clear(batch); len(jobs) > 0; jobs = jobs[1:] {
				jobs[0]()
				offloaded++
			}
		}
		if offloaded != step.offloaded {
			t.Errorf("%+v: %d batches were offloaded", step, offloaded)
		}
	}
}

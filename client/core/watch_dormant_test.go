package core

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

const dormantRanges = 40

// dormantWatcher returns a watch on dormant ranges, after it has joined them into one segment.
func dormantWatcher(t *testing.T, seed uint64) *watcher {
	w := newWorld(t, seed, 3)
	for i := range dormantRanges - 1 {
		w.cluster.Split(key(fmt.Sprintf("k%02d", i+1)))
	}
	for _, r := range w.cluster.Ranges {
		r.Dormant = true
	}
	f := w.newWatcher("a", "z")
	f.untilSegments(1)
	return f
}

func (f *watcher) untilSegments(n int) {
	f.w.t.Helper()
	f.w.run(time.Second, nil)
	f.until(fmt.Sprint(n, " segments"), 2*rejoinAfter, func() bool {
		return len(f.watch.segments) == n &&
			!slices.ContainsFunc(f.watch.segments, func(p *segment) bool { return !p.joined })
	})
}

func TestWakesAndSleepsUnderAWatchLoseAndRepeatNoChange(t *testing.T) {
	t.Parallel()
	for seed := range uint64(4) {
		f := dormantWatcher(t, seed)
		w, want, got := f.w, []string{"k20"}, []string{}
		f.put("k20")
		f.untilSegments(3)
		for range 60 {
			i := w.rng.IntN(dormantRanges)
			if w.cluster.Ranges[i].Dormant = true; w.rng.IntN(2) == 0 {
				want = append(want, fmt.Sprintf("k%02d", i))
				f.put(want[len(want)-1])
			}
			w.run(time.Duration(w.rng.IntN(1500))*time.Millisecond, nil)
			f.checkSums()
		}
		f.until("all changes", time.Minute, func() bool { return len(f.got) >= len(want) })
		for _, r := range w.cluster.Ranges {
			r.Dormant = true
		}
		f.untilSegments(1)
		for _, ch := range f.got {
			got = append(got, string(ch.Key[1:]))
		}
		if slices.Sort(want); !slices.Equal(slices.Sorted(slices.Values(got)), want) {
			t.Fatalf("seed %d: got %v, want %v", seed, got, want)
		}
	}
}

func TestARunOfDormantRangesMovesToAnotherNodeAsAWhole(t *testing.T) {
	t.Parallel()
	f := dormantWatcher(t, 1)
	for _, r := range f.w.cluster.Ranges {
		r.Leader = 2
	}
	p, sends := f.watch.segments[0], f.sends
	f.w.down[1] = true
	f.ResetWatch(1)
	f.do(func(now time.Duration) {
		f.core.cache.forgetLeader(1)
		f.core.unsubscribe(p, false)
		f.core.route(now, p)
	})
	if f.untilSegments(1); p.feed.node != 2 || f.sends-sends >= dormantRanges/2 {
		t.Fatalf("the segment is on %v after %d requests", p.feed.node, f.sends-sends)
	}
}

func TestARunOfDormantRangesStaysOnItsNodeAroundARangeThatWakes(t *testing.T) {
	t.Parallel()
	f := dormantWatcher(t, 1)
	was := f.watch.segments[0].feed.node
	f.core.cache.find(key("k21"), false).leader = was%3 + 1
	f.put("k20")
	if f.untilSegments(3); f.watch.segments[2].feed.node != was {
		t.Fatalf("the last part has moved from %v to %v", was, f.watch.segments[2].feed.node)
	}
}

func TestARunOfDormantRangesLeavesANodeThatReachesNoMajority(t *testing.T) {
	t.Parallel()
	f := dormantWatcher(t, 3)
	for _, r := range f.w.cluster.Ranges {
		r.Leader = 2
	}
	refusal := &kv.Response{ID: f.watch.segments[0].id, Code: kv.CodeNotLeader, Count: kv.Dormant}
	f.do(func(now time.Duration) { f.core.Watched(now, 1, refusal) })
	f.w.run(time.Second, nil)
	if all := f.watch.segments; len(all) != 1 || !all[0].joined || all[0].feed.node != 2 {
		t.Fatalf("%d segments, of which the first is %+v", len(all), all[0])
	}
}

// The cache does not learn that a replica has left n1.
func TestARefusedJoinIsNotRepeatedAtEveryPoll(t *testing.T) {
	t.Parallel()
	f := dormantWatcher(t, 2)
	moved := f.w.cluster.Ranges[20]
	moved.Desc.Replicas, moved.Leader = moved.Desc.Replicas[1:], 2
	f.core.cache.find(moved.Desc.Start, false).leader = 2
	f.w.run(10*pollInterval, nil)
	before := f.core.nextID
	if f.w.run(10*pollInterval, nil); f.core.nextID != before || len(f.watch.segments) != 2 {
		t.Fatalf("%d requests for %d segments", f.core.nextID-before, len(f.watch.segments))
	}
}

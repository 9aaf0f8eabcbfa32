package core

import (
	"fmt"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// confirm requests progress, and waits for it for less than the time between regular polls.
func (f *watcher) confirm(version hlc.Timestamp) {
	f.w.t.Helper()
	f.do(func(now time.Duration) { f.core.RequestProgress(now, f.watch, version) })
	f.until("progress", pollInterval/4, func() bool { return f.at >= version })
}

// idleWatcher returns a watch on [a, m), which node 1 leads. Node 2 leads the keys from m on.
func idleWatcher(t *testing.T, options ...func(*Watch)) *watcher {
	w := newWorld(t, 1, 3)
	w.cluster.Split(key("m"))
	w.cluster.Ranges[1].Leader = 2
	f := w.newWatcher("a", "m", options...)
	f.ownStamps = true
	w.run(100*time.Millisecond, nil)
	f.polls, f.batches = 0, 0
	return f
}

func TestProgressRequestsShareOnePoll(t *testing.T) {
	t.Parallel()
	for _, unordered := range []bool{false, true} {
		f := idleWatcher(t, func(w *Watch) { w.Unordered = unordered })
		rg := f.w.cluster.Ranges[0]
		for range 1000 {
			rg.Clock++
			f.do(func(now time.Duration) { f.core.RequestProgress(now, f.watch, rg.Clock) })
		}
		f.confirm(rg.Clock)
		f.confirm(rg.Clock - 1)
		f.w.run(time.Second, nil)
		if f.polls != 1 || f.batches != 1 {
			t.Errorf("unordered %v: %d polls and %d batches, want one of each", unordered, f.polls, f.batches)
		}
	}
}

// The watcher has no stream to the node whose clock is ahead, and the model's nodes never exchange
// stamps.
func TestProgressReachesTheVersionOfAFasterClock(t *testing.T) {
	t.Parallel()
	f := idleWatcher(t)
	f.w.cluster.Ranges[1].Clock += hlc.New(400, 0)
	f.confirm(f.w.newUser(2).wait(put("z", "v"), time.Minute).Timestamp)
	if f.polls > 3 {
		t.Errorf("%d polls", f.polls)
	}
}

func TestProgressToAFutureVersionMovesNoClock(t *testing.T) {
	t.Parallel()
	f := idleWatcher(t)
	future, sends := hlc.New(200, 0), f.sends-f.pings
	f.do(func(now time.Duration) { f.core.RequestProgress(now, f.watch, future) })
	f.w.run(100*time.Millisecond, nil)
	for _, rg := range f.w.cluster.Ranges {
		if rg.Clock >= future || f.at >= future {
			t.Errorf("a clock is at %d and the watch at %d", rg.Clock, f.at)
		}
	}
	if n := f.sends - f.pings - sends; n != 1 {
		t.Errorf("collected the clocks %d times, want once", n)
	}
}

func TestProgressMissesNoChange(t *testing.T) {
	t.Parallel()
	for seed := range uint64(10) {
		w := newWorld(t, seed, 3)
		f, writer := w.newWatcher("a", "w"), w.newUser(2)
		f.ownStamps = true
		want := 0
		for i := range 150 {
			at := string(rune('a' + w.rng.IntN(26)))
			switch rg := w.cluster.Holder(key(at)); w.rng.IntN(8) {
			case 0, 1:
				w.cluster.Split(key(at))
			case 2:
				w.cluster.Merge(key(at))
			case 3:
				rg.Leader = ids.NodeID(1 + w.rng.IntN(3))
			case 4:
				rg.Dormant = true
			case 5:
				rg.Clock += hlc.New(w.rng.Int64N(20), 0)
			}
			at = string(rune('a' + w.rng.IntN(26)))
			if r := writer.wait(put(fmt.Sprint(at, i), "v"), time.Minute); r.Code != kv.CodeOK {
				t.Fatalf("put: %+v", r)
			}
			if at < "w" {
				want++
			}
			f.confirm(writer.wait(*kv.CollectClocks(kv.ClocksCollect), time.Minute).Timestamp)
			if len(f.got) != want {
				t.Fatalf("seed %d: the watch is current with %d of %d changes", seed, len(f.got), want)
			}
		}
	}
}

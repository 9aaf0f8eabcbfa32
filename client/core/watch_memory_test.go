package core

import (
	"runtime"
	"slices"
	"testing"
	"time"
	"weak"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// A catch-up over many ranges that exceeds MaxBytes still delivers each change once, in order.
func TestAWatchShedsChangesWithoutLosingAny(t *testing.T) {
	t.Parallel()
	const ranges, maxBytes = 20, 100
	for seed := range uint64(10) {
		w := newWorld(t, seed, 3)
		for i := range ranges {
			w.cluster.Split(key(string(rune('b' + i))))
		}
		all := w.newWatcher("a", "z")
		for n, i := range w.rng.Perm(2 * ranges) {
			for _, r := range w.cluster.Ranges { // changes of one version stay together
				r.Clock = hlc.Timestamp(n+2) * 1000
			}
			all.put(string(rune('b' + i/2)))
		}
		peak, total := 0, 0
		f := w.newWatcher("a", "z", func(watch *Watch) {
			watch.MaxBytes = maxBytes
			watch.Reserve = func(n int) bool {
				peak = max(peak, n)
				return true
			}
		})
		f.until("all changes", 5*time.Minute, func() bool {
			return len(f.got) >= 2*ranges && len(all.got) == 2*ranges
		})
		same := slices.EqualFunc(f.got, all.got, func(a, b Change) bool {
			total += a.bytes()
			return a.Version == b.Version && string(a.Key) == string(b.Key)
		})
		if !same || peak > total/2 {
			t.Errorf("seed %d: same changes: %v; held %d of %d bytes", seed, same, peak, total)
		}
	}
}

// A node closes watches to free memory, and each one's callbacks refer to its whole call.
func TestTheCoreForgetsStoppedWatches(t *testing.T) {
	t.Parallel()
	for _, age := range []time.Duration{0, 10 * time.Millisecond, time.Minute} {
		w := newWorld(t, 1, 3)
		w.cluster.Split(key("m"))
		f := w.newWatcher("a", "z")
		var watches []weak.Pointer[Watch]
		started := make([]*Watch, 20)
		for i := range started {
			started[i] = &Watch{Start: key("a"), End: key("z"), After: hlc.Timestamp(i % 2), Changed: func() {}}
			f.do(func(now time.Duration) { f.core.StartWatch(now, started[i]) })
			watches = append(watches, weak.Make(started[i]))
		}
		wait := func(d time.Duration) {
			passed := false
			w.after(d, func() { passed = true })
			f.until("time to pass", 2*d+time.Second, func() bool { return passed })
		}
		wait(age)
		for i := range started {
			f.do(func(now time.Duration) { f.core.StopWatch(now, started[i]) })
		}
		clear(started)
		wait(time.Second)
		runtime.GC()
		kept := slices.DeleteFunc(watches, func(p weak.Pointer[Watch]) bool { return p.Value() == nil })
		if len(kept) > 0 {
			t.Errorf("%d watches that were stopped after %v are still reachable", len(kept), age)
		}
		runtime.KeepAlive(f)
	}
}

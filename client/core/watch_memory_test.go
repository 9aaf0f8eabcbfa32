package core

import (
	"slices"
	"testing"
	"time"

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

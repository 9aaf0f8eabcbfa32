package kvcmd

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// modelCluster acknowledges a write after its distance, or later if writes queue for its rate.
type modelCluster struct {
	distance  time.Duration
	perSecond int
}

// run returns the size of the window in each of n rounds. Latencies vary by a tenth.
func (c modelCluster) run(w *importWindow, n int) (sizes []int) {
	random := rand.New(rand.NewPCG(1, 2))
	for range n {
		size, round := w.size, w.round
		latency := max(c.distance, time.Duration(size)*time.Second/time.Duration(c.perSecond))
		latency += time.Duration(random.Int64N(int64(latency / 10)))
		sizes, w.filled = append(sizes, size), true
		for range size {
			w.acknowledged(round, latency)
		}
	}
	return sizes
}

func TestImportWindowSettlesAtTheSmallestSizeThatSaturates(t *testing.T) {
	t.Parallel()
	clusters := map[modelCluster]int{
		{time.Millisecond, 40_000}:       firstWindow,
		{5 * time.Millisecond, 500}:      firstWindow,
		{100 * time.Millisecond, 1000}:   firstWindow,
		{25 * time.Millisecond, 40_000}:  1024,
		{100 * time.Millisecond, 40_000}: 4096,
		{600 * time.Millisecond, 40_000}: maxAdaptiveWindow,
	}
	for first := range clusters {
		for then, want := range clusters {
			w := newImportWindow(0)
			first.run(&w, 100)
			then.run(&w, 3*maxPause)
			sizes := then.run(&w, 200)
			other := slices.DeleteFunc(slices.Clone(sizes), func(n int) bool { return n == want })
			if len(other) > 5 || slices.Max(sizes) > min(2*want, maxAdaptiveWindow) {
				t.Errorf("%v after %v: want %d, but 200 rounds include %v", then, first, want, other)
			}
		}
	}
}

func TestImportWindowFollowsAChangeWithinAFewRounds(t *testing.T) {
	t.Parallel()
	w := newImportWindow(0)
	far, slow := modelCluster{100 * time.Millisecond, 40_000}, modelCluster{100 * time.Millisecond, 1000}
	if sizes := far.run(&w, 100); sizes[5] != 4096 {
		t.Errorf("on a long link: %v", sizes)
	}
	if sizes := slow.run(&w, 7); sizes[6] != firstWindow {
		t.Errorf("after the cluster has slowed down: %v", sizes)
	}
}

func TestImportWindowDoesNotGrowIfFixedOrUnused(t *testing.T) {
	t.Parallel()
	fixed, unused := newImportWindow(firstWindow), newImportWindow(0)
	modelCluster{time.Second, 40_000}.run(&fixed, 10)
	for range 10 * firstWindow {
		unused.acknowledged(unused.round, time.Second)
	}
	if fixed.size != firstWindow || unused.size != firstWindow {
		t.Errorf("a fixed window has grown to %d, and an unused one to %d", fixed.size, unused.size)
	}
}

func TestImportWritesKeysAtOnceAndTheLinesOfAKeyInOrder(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const keys, repeats = 50, 10
		var mu sync.Mutex
		written := map[string][]int64{}
		w := newImportWriters(func(l importLine) {
			time.Sleep(time.Duration(repeats-l.number) * time.Second) // later lines would overtake
			mu.Lock()
			defer mu.Unlock()
			written[string(l.key)] = append(written[string(l.key)], l.number)
		})
		began := time.Now()
		for i := range keys * repeats {
			w.add(importLine{number: int64(i / keys), key: fmt.Append(nil, i%keys)})
		}
		w.wait()
		for key, lines := range written {
			if len(lines) != repeats || !slices.IsSorted(lines) {
				t.Errorf("key %s: lines %v", key, lines)
			}
		}
		oneKey := repeats * (repeats + 1) / 2 * time.Second
		if took := time.Since(began); len(written) != keys || took != oneKey || len(w.later) > 0 {
			t.Errorf("%d keys in %v, and %d are still remembered", len(written), took, len(w.later))
		}
	})
}

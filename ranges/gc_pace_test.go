package ranges

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// laboringClock makes all work appear to take a while.
type laboringClock struct {
	hlc.Clock
	ahead time.Duration
}

func (c *laboringClock) Monotonic() time.Duration {
	c.ahead += minPacedWork
	return c.Clock.Monotonic() + c.ahead
}

// pausedCollection deletes several pages of data, and runs their collection up to its first pause.
// resume completes it, and returns the number of pauses.
func pausedCollection(t *testing.T) (w *world, resume func() int) {
	var paused []func()
	w = oneNode(t, func(c *Config) {
		c.GCWindow, c.Physical = time.Minute, &laboringClock{Clock: c.Physical}
		c.PaceGC = func(_ time.Duration, then func()) { paused = append(paused, then) }
	})
	n := w.nodes[1]
	for i := range 40 {
		k := fmt.Sprintf("k%02d", i)
		n.put(k, strings.Repeat("v", 512<<10))
		n.do(&kv.Request{Verb: kv.VerbDelete, Key: key(k), Identity: n.identity()})
	}
	w.wall += 2 * time.Minute.Milliseconds()
	if w.maintain(10); len(paused) != 1 || w.stats(2).Versions == 0 {
		t.Fatalf("%d pauses, and %+v", len(paused), w.stats(2))
	}
	return w, func() int {
		for i := 0; i < len(paused); i++ {
			paused[i]()
			w.runUntilIdle()
		}
		return len(paused)
	}
}

func TestCollectionStopsPausingWhenOverwritesOutrunIt(t *testing.T) {
	t.Parallel()
	w, resume := pausedCollection(t)
	for range 64 {
		w.nodes[1].put("a", strings.Repeat("v", 512<<10))
	}
	if pauses := resume(); pauses != 1 || w.stats(2).Tombstones != 0 {
		t.Errorf("%d pauses, and %+v", pauses, w.stats(2))
	}
}

func TestCollectionOfDeletedDataPausesWithoutBlockingWrites(t *testing.T) {
	t.Parallel()
	w, resume := pausedCollection(t)
	n := w.nodes[1]
	n.put("k23", "written during the pause")
	if resume() == 1 {
		t.Error("the pass paused only once")
	}
	if w.check(); w.stats(2).Versions != 1 || n.get("k23") != "written during the pause" {
		t.Errorf("the pass left %+v", w.stats(2))
	}
}

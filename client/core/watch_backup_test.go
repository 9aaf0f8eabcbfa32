package core

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// The ranges have different leaders, so a change is resolved only once the other nodes are polled.
// Time is simulated.
func TestABackupWatchResolvesEachChangePromptly(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1, 3)
	w.cluster.Split(key("h"))
	w.cluster.Split(key("p"))
	for i, r := range w.cluster.Ranges {
		r.Leader = ids.NodeID(1 + i%3)
	}
	f := w.newWatcher("a", "z", func(w *Watch) { w.Unordered, w.Backup = true, true })
	for i := range 10 {
		f.put("b")
		f.until("the change", 5*time.Second, func() bool { return len(f.got) == i+1 })
		f.until("its resolution", pollInterval/2, func() bool { return f.at >= f.got[i].Version })
		w.run(time.Duration(i)*170*time.Millisecond, nil)
	}

	w.run(pollInterval, nil)
	for _, feed := range f.core.watching.feeds {
		if feed.polledAt == 0 && feed.due-feed.heard != pollInterval {
			t.Errorf("idle node %v is polled after %v", feed.node, feed.due-feed.heard)
		}
	}
}

func TestOnlyALargeIdleBackupWatchReplacesPollsWithPings(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		segments      int
		since         time.Duration // the last progress
		idle, changed bool
		ping          bool
	}{
		{10_000, 8 * time.Second, true, false, true},
		{10_000, 10 * time.Second, true, false, false},
		{2000, pollInterval, true, false, false},
		{10_000, pollInterval, false, false, false},
		{10_000, pollInterval, true, true, false},
	} {
		c := New(Config{Client: 1, Random: func() uint64 { return 1 }}, nil)
		c.watching.segments, c.watching.feeds = map[uint64]*segment{}, map[ids.NodeID]*feed{}
		w := &Watch{Backup: true, Changed: func() {}, Idle: func() bool { return test.idle }}
		f := c.feed(1)
		f.backup, f.pinged = w, true
		for i := range test.segments {
			p := c.newSegment(w, nil, nil, 5)
			p.id, p.feed = uint64(i+1), f
			f.segments[p.id], c.watching.segments[p.id], w.segments = p, p, append(w.segments, p)
		}
		if f.progressAt = time.Second; test.changed {
			w.highest = 6
		}
		// The response to a ping must not count as progress.
		c.Watched(time.Second+test.since, 1, &kv.Response{Found: true, Timestamp: 9})
		if got := c.pingSuffices(time.Second+test.since, f); got != test.ping || w.reached() != 5 {
			t.Errorf("%+v: ping %v, at version %d", test, got, w.reached())
		}
	}
}

// A feed outlives its node, and a watch keeps its owner's buffers reachable through its callbacks.
func TestNoFeedKeepsAStoppedBackupWatch(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 3, 3)
	f := w.newWatcher("a", "z", func(w *Watch) { w.Unordered, w.Backup = true, true })
	f.put("a")
	f.until("the first change", 5*time.Second, func() bool { return len(f.got) == 1 })
	w.pause(1)
	w.cluster.Ranges[0].Leader = 2
	f.put("b")
	f.until("a change on another node", 6*time.Second, func() bool { return len(f.got) == 2 })
	f.core.StopWatch(w.now, f.watch)
	for _, feed := range f.core.watching.feeds {
		if feed.backup != nil {
			t.Errorf("the feed of %v keeps the watch", feed.node)
		}
	}
}

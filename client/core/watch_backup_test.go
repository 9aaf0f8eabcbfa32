package core

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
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

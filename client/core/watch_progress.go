package core

import (
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Progress on request.
//
// A request only changes when the core polls (feed.go) and when it delivers an empty batch. The
// watch's version still advances by what the nodes have closed, so it never passes a lock or a
// change. The requested version is neither sent nor adopted as a stamp, so a wrong one cannot move
// a clock. All requests and watches share the one poll that a feed has in flight.
//
// A node closes no version above its own clock, and the version may come from a node whose clock is
// ahead. If a poll shows that, the core collects the clocks (clocks.go), and the stamp of the next
// poll brings the node up to date.

// progressRequests summarizes the versions that the reader of a watch waits for.
type progressRequests struct{ lowest, highest hlc.Timestamp }

// RequestProgress makes a started watch deliver a batch at or above a version as soon as it can.
// The core polls until then, so the version must not be far in the future.
func (c *Core) RequestProgress(now time.Duration, w *Watch, version hlc.Timestamp) {
	c.now = now
	c.requestProgress(w, version)
	c.finish(now)
}

func (c *Core) requestProgress(w *Watch, version hlc.Timestamp) {
	r := &w.requested
	if r.highest <= w.taken || version < r.lowest {
		r.lowest = version
	}
	r.highest = max(r.highest, version)
	c.watching.requested = max(c.watching.requested, version)
	c.touch(w)
}

// servesRequest reports whether a batch at a version may be one that the reader waits for.
func (w *Watch) servesRequest(low hlc.Timestamp) bool {
	return w.requested.highest > w.taken && low >= w.requested.lowest
}

// pollTarget returns the version below which segments delay a batch. While the reader has changes
// to take, it is the reader that delays a request.
func (w *Watch) pollTarget(low hlc.Timestamp) (target hlc.Timestamp) {
	if !w.Unordered {
		target = w.highest
	}
	if w.next > low {
		target = max(target, w.requested.highest)
	}
	return target
}

// collectIfBehind collects the clocks, once for each version, if the response to a poll has not
// brought a stamp at or above the versions that were requested before it.
func (c *Core) collectIfBehind(now time.Duration, f *feed) {
	if f.polledFor <= max(c.stamp, c.watching.collectedFor) {
		return
	}
	c.watching.collectedFor = f.polledFor
	c.begin(now, &Call{
		Request: *kv.CollectClocks(kv.ClocksCollect), Deadline: now + pollTimeout,
		Done: func(*kv.Response) {},
	})
}

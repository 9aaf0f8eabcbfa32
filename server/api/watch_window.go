package api

import (
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

const (
	// A watch's window is what it buffers while its caller does not read. The leaders keep the
	// rest. It is minWatchWindow, doubled up to maxWindowDoublings times.
	minWatchWindow     = 128 << 10
	maxWindowDoublings = 5
	// distantWait is a wait for changes that a leader in the same data center does not cause.
	distantWait = 5 * time.Millisecond
)

// watchWindow sizes a watch's window. A leader sends one window per round trip, so it grows while
// the watch waits for full windows, and shrinks if the caller is slow or the changes are few.
type watchWindow struct {
	doublings atomic.Int32
	sentAt    time.Duration // when the last batch had been sent; 0 before the first
}

func (w *watchWindow) size() int { return minWatchWindow << w.doublings.Load() }

// adapt takes a batch, and the times at which it arrived and had been sent to the caller.
func (w *watchWindow) adapt(events []client.Event, arrived, sent time.Duration) {
	bytes := 0
	for i := range events {
		bytes += rowOverhead + len(events[i].Key) + len(events[i].Value)
	}
	waited, sending := arrived-w.sentAt, sent-arrived
	switch n := w.doublings.Load(); {
	case w.sentAt == 0:
	case sending > max(waited, distantWait) || waited > distantWait && bytes < w.size()/32:
		w.doublings.Store(max(n-1, 0))
	case waited > distantWait && bytes >= min(w.size()/2, pageBytes/2):
		w.doublings.Store(min(n+1, maxWindowDoublings))
	}
	w.sentAt = sent
}

package core

import (
	"bytes"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// shedDelay is how long a segment waits before it fetches dropped changes again.
const shedDelay = 500 * time.Millisecond

// reserve reports whether the watch's owner has the memory for a response.
func (w *Watch) reserve(r *kv.Response) bool {
	if w.Reserve == nil || len(r.Rows) == 0 {
		return true
	}
	w.reserved += r.ChangesBytes()
	return w.Reserve(w.reserved)
}

// heldBytes returns the size of the changes that have arrived but were not taken.
func (w *Watch) heldBytes() (n int) {
	for _, p := range w.segments {
		n += p.bytes
		for i := range p.parts {
			n += p.parts[i].bytes()
		}
	}
	return n
}

// shed enforces Watch.MaxBytes. Every segment sends at least one version, so many ranges with large
// values exceed any window. A segment that drops its changes returns to just before the first. The
// oldest change is never dropped, so the watch advances.
func (c *Core) shed(now time.Duration, w *Watch) {
	for w.MaxBytes > 0 && w.reserved > w.MaxBytes {
		var last *segment
		version := w.next
		for _, p := range w.segments {
			// After a split, a segment may hold changes that it would not fetch again.
			if p.id != 0 && len(p.held) > 0 && p.held[0].Version > version &&
				!slices.ContainsFunc(p.held, p.excludes) {
				last, version = p, p.held[0].Version
			}
		}
		if last == nil {
			return
		}
		w.reserved -= last.bytes
		last.at, last.held, last.bytes, w.last = version-1, nil, 0, nil
		c.unsubscribe(last, true)
		c.retry(now, last, shedDelay)
	}
}

func (p *segment) excludes(ch Change) bool {
	return bytes.Compare(ch.Key, p.start) < 0 || bytes.Compare(ch.Key, p.end) >= 0
}

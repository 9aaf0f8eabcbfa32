package core

import "time"

// Polling for a backup watch (Watch.Backup).
//
// A change can be stored only once every range has resolved its timestamp, so all nodes are polled
// while one is waiting. Otherwise an advance of the version saves no data, and only matters for
// failure detection and for the reported lag. A poll costs a few microseconds per range, mostly in
// cache misses. Beyond 2,000 idle ranges, some of the regular polls are therefore replaced with
// pings, which detect a hung node just as fast and cost the same for any number of ranges.
const (
	// The time between polls while a change is waiting.
	resolvePerSegment      = 100 * time.Microsecond
	minResolve, maxResolve = 500 * time.Millisecond, time.Second
	// The time between polls of an idle watch, if that is above pollInterval.
	idlePerSegment = time.Millisecond
	maxIdle        = 12 * time.Second
)

// resolveGap returns the time between polls while a change is waiting.
func (w *Watch) resolveGap() time.Duration {
	return min(max(time.Duration(len(w.segments))*resolvePerSegment, minResolve), maxResolve)
}

// resolveSoon schedules polls for a backup watch that has delivered changes above its version.
func (c *Core) resolveSoon(now time.Duration, w *Watch) {
	gap := w.resolveGap()
	for _, f := range c.watching.feeds { // the order in which alarms are armed has no effect
		if len(f.segments) > 0 {
			c.pollBy(f, max(now, f.progressAt+gap))
		}
	}
}

// pingSuffices reports whether a feed with segments can do without progress for now. That requires
// an idle watch that is fully subscribed and is the client's only one.
func (c *Core) pingSuffices(now time.Duration, f *feed) bool {
	w := f.backup
	return w != nil && w.Idle != nil && f.progressAt != 0 &&
		len(c.watching.segments) == len(w.segments) &&
		now-f.progressAt < min(time.Duration(len(w.segments))*idlePerSegment, maxIdle) &&
		w.highest <= w.reached() && w.Idle()
}

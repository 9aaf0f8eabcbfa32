// Package throttle lets a node's bulk work, such as snapshots, run as fast as the hardware allows
// while it does not delay requests.
//
// The node cannot know what its disk, cores and network can do, so it watches the result: the mean
// latencies of its requests and of its syncs. If one is well above its level without bulk work, the
// rate falls, and otherwise it rises. The rate never falls below a floor, so the work ends.
package throttle

import (
	"context"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"
)

const (
	// The lowest rates in bytes per second, unless the ceiling is lower. Repair protects data,
	// while deleted space can wait.
	RepairFloor, ReclaimFloor = 48 << 20, 8 << 20
	// initial is the rate at which work begins.
	initial = 64 << 20
	// burst bounds the bytes that pass without a pause.
	burst = 1 << 20

	rise, fall = 1.25, 0.75
	// A latency counts as raised above delayFactor times its usual level, plus delayMargin.
	delayFactor, delayMargin = 2, 5 * time.Millisecond
	// minEvents is how many events make a mean, and memory how many means make the usual level.
	minEvents, memory = 8, 16

	busyInterval, idleInterval = 250 * time.Millisecond, time.Second
)

// Latency counts events since the node started, and sums their durations.
type Latency struct {
	Count uint64
	Sum   time.Duration
}

// Throttle limits the bytes per second of bulk work. Only Adjust is not safe for concurrent use.
type Throttle struct {
	limiter        *rate.Limiter
	floor, ceiling float64
	passed         atomic.Int64 // bytes since the last Adjust
	// The calls of Do that are waiting and running.
	waiting, running atomic.Int64

	requests, syncs level
}

// New returns a throttle whose rate stays at or below ceiling, unless that is 0.
func New(floor, ceiling int64) *Throttle {
	t := &Throttle{floor: float64(floor), ceiling: float64(rate.Inf)}
	if ceiling > 0 {
		t.ceiling = float64(ceiling)
	}
	t.limiter = rate.NewLimiter(rate.Limit(min(initial, t.ceiling)), burst)
	return t
}

// Rate returns the present limit in bytes per second.
func (t *Throttle) Rate() float64 { return float64(t.limiter.Limit()) }

// Wait blocks until the bytes may be processed, or ctx ends.
func (t *Throttle) Wait(ctx context.Context, bytes int) error {
	for ; bytes > 0; bytes -= burst {
		if err := t.limiter.WaitN(ctx, min(bytes, burst)); err != nil {
			return err
		}
		t.passed.Add(int64(min(bytes, burst)))
	}
	return nil
}

// Do is Wait for work that cannot be divided. Only the latency during the work changes the rate,
// because the long wait before it shows nothing.
func (t *Throttle) Do(ctx context.Context, bytes int, work func() error) (err error) {
	size := int64(bytes)
	t.waiting.Add(1)
	for ; bytes > 0 && err == nil; bytes -= burst {
		err = t.limiter.WaitN(ctx, min(bytes, burst))
	}
	if t.waiting.Add(-1); err != nil {
		return err
	}
	t.running.Add(1) // counts as a byte, so the rate can fall, but rises only when work has ended
	defer t.running.Add(-1)
	defer t.passed.Add(size)
	return work()
}

// Adjust sets the rate, given the time since the last call. It returns when to call it again.
func (t *Throttle) Adjust(elapsed time.Duration, requests, syncs Latency) time.Duration {
	used, limit := float64(t.passed.Swap(0)+t.running.Load())/elapsed.Seconds(), t.Rate()
	// A delay that remains at the floor has another cause, such as more load.
	blameless := used == 0 || limit <= t.floor
	slowRequests := t.requests.raised(requests, blameless)
	slowSyncs := t.syncs.raised(syncs, blameless)
	next := busyInterval
	switch {
	case used == 0 && t.waiting.Load() > 0:
	case used == 0:
		limit, next = initial+(limit-initial)*fall, idleInterval
	case slowRequests || slowSyncs:
		limit = max(limit*fall, t.floor)
	case used > limit/2: // a limit far above what the hardware does would take long to matter
		limit *= rise
	}
	t.limiter.SetLimit(rate.Limit(min(limit, t.ceiling)))
	return next
}

// level tracks the usual value of a latency.
type level struct {
	last  Latency
	usual time.Duration
}

// raised reports whether the latest events took much longer than usual. Longer times become usual
// only if bulk work is blameless for them.
func (l *level) raised(now Latency, blameless bool) bool {
	if now.Count-l.last.Count < minEvents {
		return false
	}
	mean := (now.Sum - l.last.Sum) / time.Duration(now.Count-l.last.Count)
	l.last = now
	if l.usual == 0 {
		l.usual = mean
	}
	threshold := delayFactor*l.usual + delayMargin
	if blameless || mean < l.usual {
		l.usual += (min(mean, threshold) - l.usual) / memory
	}
	return mean > threshold
}

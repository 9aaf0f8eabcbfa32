package admission

import (
	"context"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"github.com/flotilla-kv/flotilla/server/fairshare"
	"github.com/flotilla-kv/flotilla/server/membudget"
	"github.com/flotilla-kv/flotilla/server/userlimit"
)

// BurstWindow is for how long a caller can save up its rate. A caller that is rejected and waits
// this long therefore loses no throughput.
const BurstWindow = 50 * time.Millisecond

// Port holds the limits of a port. Its fields must not change once it is used. It is safe for
// concurrent use.
type Port struct {
	Rate      int                  // requests per second for each Caller.RateKey; 0: unlimited
	Scheduler *fairshare.Scheduler // may be nil
	Memory    *membudget.Budget
	Calls     userlimit.Counter // in progress, by Caller.Owner

	streams atomic.Uint64

	mu      sync.Mutex
	buckets map[Caller]*rate.Limiter
	sweepAt int // the number of buckets at which idle ones are removed
}

// Connect returns the caller of a new stream or connection. Each anonymous one is a new caller.
func (p *Port) Connect(user string) Caller {
	if user == "" {
		return Caller{Stream: p.streams.Add(1)}
	}
	return Caller{User: user}
}

// CallLimit returns how many calls may be in progress, if the protocol allows at most n.
func (p *Port) CallLimit(n int) int { return min(n, p.Memory.MaxCalls()) }

// BeginCall counts a call, unless it exceeds the limit and is no keep-alive. The caller must then
// call EndCall.
func (p *Port) BeginCall(c Caller, limit int, keepAlive bool) bool {
	if keepAlive {
		p.Calls.Add(c.Owner(), 1)
		return true
	}
	return p.Calls.Acquire(c.Owner(), limit)
}

// EndCall undoes BeginCall.
func (p *Port) EndCall(c Caller) { p.Calls.Add(c.Owner(), -1) }

// Reserve charges n requests to the rate limit, and returns how long the first must wait. Later
// calls repay the others. If the wait would exceed maxWait, it charges nothing and returns false.
// With n = 0, it only reports whether one request would pass.
func (p *Port) Reserve(
	c Caller, now time.Time, n int, maxWait time.Duration,
) (wait time.Duration, ok bool) {
	if p.Rate == 0 {
		return 0, true
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	bucket := p.bucket(c.RateKey(), now)
	missing := max(1-bucket.TokensAt(now), 0)
	if wait = time.Duration(missing / float64(p.Rate) * float64(time.Second)); wait > maxWait {
		return 0, false
	}
	for ; n > 0; n -= bucket.Burst() {
		bucket.ReserveN(now, min(n, bucket.Burst()))
	}
	return wait, true
}

// bucket returns a caller's token bucket. Whenever their number has doubled, it removes those that
// are full, which are the same as new ones. The caller holds mu.
func (p *Port) bucket(key Caller, now time.Time) *rate.Limiter {
	if b := p.buckets[key]; b != nil {
		return b
	}
	if p.buckets == nil {
		p.buckets = map[Caller]*rate.Limiter{}
	} else if len(p.buckets) >= p.sweepAt {
		maps.DeleteFunc(p.buckets, func(_ Caller, b *rate.Limiter) bool {
			return b.TokensAt(now) >= float64(b.Burst())
		})
		p.sweepAt = 2 * len(p.buckets)
	}
	p.buckets[key] = rate.NewLimiter(rate.Limit(p.Rate), 1+p.Rate/int(time.Second/BurstWindow))
	return p.buckets[key]
}

// AwaitShare blocks until the scheduler has let n requests start that Scheduler.Take has not.
func (p *Port) AwaitShare(ctx context.Context, t fairshare.Tenant, n int) error {
	for n > 0 {
		granted, err := p.Scheduler.Wait(ctx, t, n)
		if err != nil {
			return err
		}
		n -= granted
	}
	return nil
}

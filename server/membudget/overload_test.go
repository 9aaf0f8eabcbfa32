package membudget

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/test/testseed"
)

// workload describes equal calls, which hold their memory while the client reads the response.
type workload struct {
	pages, pageBytes  int
	transfer, timeout time.Duration
	native            bool // the call is refused and retried, instead of waiting
}

const overloadLimit = 64 * mib

func (w workload) call(ctx context.Context, b *Budget) (completed bool) {
	// Calls that are granted together would wake in the scheduler's order, which no seed fixes.
	skew := time.Duration(time.Now().UnixNano()) % (100 * time.Microsecond)
	ctx, cancel := context.WithTimeout(ctx, w.timeout)
	defer cancel()
	c := b.ConnAt(nil).Claim(map[bool]Stage{false: Call, true: Native}[w.native])
	defer c.Release()
	c.SetPaging(!w.native)
	for range w.pages {
		if !w.reserve(ctx, c) {
			return false
		}
		time.Sleep(time.Millisecond + skew) // to fetch the page
	}
	c.SetPaging(false)
	// The client of a native stream cannot cancel a response.
	ctxtime.Sleep(map[bool]context.Context{false: ctx, true: context.Background()}[w.native], w.transfer)
	return ctx.Err() == nil
}

func (w workload) reserve(ctx context.Context, c *Claim) bool {
	if !w.native {
		return c.Grow(ctx, w.pageBytes) == nil
	}
	const minBackoff, maxBackoff = 5 * time.Millisecond, 500 * time.Millisecond // as in the Go client
	for backoff := minBackoff; ctx.Err() == nil; backoff = min(2*backoff, maxBackoff) {
		refusal := c.GrowOrRefuse(w.pageBytes)
		if refusal == nil {
			return true
		}
		ctxtime.Sleep(ctx, max(backoff, time.Duration(refusal.RetryAfterMillis)*time.Millisecond))
	}
	return false
}

// offer starts calls at a multiple of the capacity. It returns the completed calls as a fraction of
// that capacity, not counting those that began before the queues had filled.
func (w workload) offer(t *testing.T, r *rand.Rand, load float64) (goodput float64, failed int64) {
	const timeouts = 10
	interval := float64(w.transfer) / float64(overloadLimit/(w.pages*w.pageBytes))
	var completed, failures atomic.Int64
	synctest.Test(t, func(t *testing.T) {
		b := New(overloadLimit)
		var calls sync.WaitGroup
		for began := time.Now(); time.Since(began) < (timeouts+2)*w.timeout; {
			period := time.Since(began) / w.timeout
			calls.Go(func() {
				if !w.call(t.Context(), b) {
					failures.Add(1)
				} else if period >= 1 && period <= timeouts {
					completed.Add(1)
				}
			})
			time.Sleep(time.Duration((0.25 + 1.5*r.Float64()) * interval / load))
		}
		calls.Wait()
	})
	return float64(completed.Load()) * interval / float64(timeouts*w.timeout), failures.Load()
}

func TestOverloadKeepsCallsCompleting(t *testing.T) {
	const s = time.Second
	for name, w := range map[string]workload{
		"fast link":         {1, 4 * mib, s / 10, s, false},
		"slow link":         {1, 4 * mib, 6 * s, 14 * s, false},
		"tight deadline":    {1, mib, 8 * s, 10 * s, false},
		"pages, fast link":  {3, 4 * mib, s / 10, s, false},
		"pages, slow link":  {3, 4 * mib, 6 * s, 14 * s, false},
		"many pages":        {5, 4 * mib, 6 * s, 10 * s, false},
		"native, fast link": {1, 4 * mib, s / 10, s, true},
		// A native request has no deadline, so the node also serves retries that are too late.
		"native, slow link": {1, 4 * mib, 6 * s, 30 * s, true},
	} {
		r := testseed.Source(t)
		var rates []float64
		for _, load := range []float64{0.5, 1, 2, 4} {
			rate, failed := w.offer(t, r, load)
			if rates = append(rates, rate); load < 1 && failed > 0 {
				t.Errorf("%s: %d calls failed at half of the capacity", name, failed)
			}
		}
		if peak := slices.Max(rates); peak < 0.75 || slices.Min(rates[1:]) < 0.7*peak {
			t.Errorf("%s: the completed calls, as fractions of the capacity, are %.2f", name, rates)
		}
	}
}

// A fixed number of callers cannot overload a node, if each can afford to wait for its turn.
func TestCallersWithTimeToSpareAreServedInOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, w := New(overloadLimit), workload{1, 4 * mib, time.Second / 5, 7 * time.Second, false}
		var callers sync.WaitGroup
		for i := range 200 {
			callers.Go(func() {
				for range 10 {
					if !w.call(t.Context(), b) {
						t.Errorf("caller %d starved", i)
					}
				}
			})
		}
		callers.Wait()
	})
}

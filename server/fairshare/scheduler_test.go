package fairshare

import (
	"context"
	"errors"
	"runtime"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

var busy, quiet = Tenant{Keyspace: "busy"}, Tenant{Keyspace: "quiet"}

// rig runs a scheduler on synctest's clock. A round ends only when the test ends it.
type rig struct {
	*Scheduler
	t    *testing.T
	idle chan struct{}

	mu      sync.Mutex
	started []int // IDs of the requests that started since the last call of round
}

func withRig(t *testing.T, test func(*rig)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		epoch := time.Now()
		r := &rig{t: t, idle: make(chan struct{})}
		r.Scheduler = New(func() time.Duration { return time.Since(epoch) })
		go r.run(t.Context(), func() error {
			select {
			case <-r.idle:
				return nil
			case <-t.Context().Done():
				return t.Context().Err()
			}
		})
		test(r)
	})
}

// saturate makes the busy tenant share the node, and uses up its quantum.
func (r *rig) saturate() {
	r.t.Helper()
	r.expectTake(quiet, 1, 1)
	r.expectTake(busy, 2*minQuantum, minQuantum)
}

func (r *rig) expectTake(t Tenant, n, want int) {
	r.t.Helper()
	if got := r.Take(t, n); got != want {
		r.t.Fatalf("%+v may start %d of %d requests, want %d", t, got, n, want)
	}
}

// send makes n requests wait, one after the other. Their IDs begin at first.
func (r *rig) send(ctx context.Context, t Tenant, first, n int) {
	for id := first; id < first+n; id++ {
		go func() {
			if _, err := r.Wait(ctx, t, 1); err == nil {
				r.mu.Lock()
				defer r.mu.Unlock()
				r.started = append(r.started, id)
			}
		}()
		synctest.Wait()
	}
}

// round ends the round after d, and returns the sorted IDs of the requests that have started.
func (r *rig) round(d time.Duration) []int {
	synctest.Wait()
	<-time.After(d)
	for range pollsPerRound {
		r.idle <- struct{}{}
	}
	synctest.Wait()
	r.mu.Lock()
	defer r.mu.Unlock()
	started := slices.Sorted(slices.Values(r.started))
	r.started = nil
	return started
}

func (r *rig) expectRound(d time.Duration, want ...[]int) {
	r.t.Helper()
	if got := r.round(d); !slices.Equal(got, slices.Concat(want...)) {
		r.t.Fatalf("requests %v started, want %v", got, want)
	}
}

func span(first, n int) (ids []int) {
	for i := range n {
		ids = append(ids, first+i)
	}
	return ids
}

const slow = 2 * targetRound

func TestTenantAloneNeverWaits(t *testing.T) {
	withRig(t, func(r *rig) {
		const many = 10 * maxQuantum
		r.expectTake(busy, many, many)
		r.expectTake(Tenant{Keyspace: "busy", KeepAlive: true}, many, many)
		r.expectTake(Tenant{Keyspace: "busy", Forwarded: true}, many, many)
		r.expectTake(busy, many, many)
		<-time.After(activeFor)
		r.expectTake(quiet, many, many)
	})
}

func TestATenantThatHasLeftDelaysNobody(t *testing.T) {
	withRig(t, func(r *rig) {
		r.Take(quiet, 1)
		r.Leave(quiet)
		r.expectTake(busy, maxQuantum, maxQuantum)
	})
}

func TestEveryOtherTenantEndsTheBypass(t *testing.T) {
	withRig(t, func(r *rig) {
		for _, other := range []func(){
			func() { r.Take(quiet, 1) },
			func() { r.Take(Tenant{Keyspace: "busy", User: "ann"}, 1) },
			func() { r.Take(Tenant{Keyspace: "busy", User: "ann", Forwarded: true}, 1) },
			func() { r.Take(Tenant{Stream: 1}, 1) },
			func() { r.Take(Tenant{Keyspace: "quiet", Forwarded: true}, 1) },
		} {
			r.expectTake(busy, 100, 100)
			other()
			<-time.After(activeFor - 1)
			r.Take(busy, minQuantum)
			r.expectTake(busy, 100, 0)
			<-time.After(1)
		}
	})
}

func TestQuietTenantsAndKeepAlivesOvertakeABacklog(t *testing.T) {
	withRig(t, func(r *rig) {
		r.saturate()
		r.send(r.t.Context(), busy, 0, 10*minQuantum)
		for i := range 3 {
			r.expectTake(quiet, 1, 1)
			r.expectTake(Tenant{Keyspace: "busy", KeepAlive: true}, 1000, keepAliveFactor*minQuantum)
			r.expectTake(busy, 1, 0)
			r.expectRound(slow, span(i*minQuantum, minQuantum))
		}
	})
}

// No request ever finishes in this test, so it also shows that a started request holds nothing.
func TestBusyTenantsGetEqualSharesWhateverTheirBacklog(t *testing.T) {
	withRig(t, func(r *rig) {
		r.saturate()
		r.expectTake(quiet, minQuantum, minQuantum)
		r.send(r.t.Context(), busy, 0, 20*minQuantum)
		r.send(r.t.Context(), quiet, 1000, minQuantum+3)
		r.expectRound(slow, span(0, minQuantum), span(1000, minQuantum))
		r.expectRound(slow, span(minQuantum, minQuantum), span(1000+minQuantum, 3))
		r.expectTake(quiet, minQuantum, minQuantum-3)
	})
}

func TestUsersOfAKeyspaceTakeTurns(t *testing.T) {
	withRig(t, func(r *rig) {
		const half = minQuantum / 2
		r.saturate()
		r.send(r.t.Context(), busy, 0, 10*minQuantum)
		r.send(r.t.Context(), Tenant{Keyspace: "busy", User: "ann"}, 1000, half+1)
		r.expectRound(slow, span(0, half), span(1000, half))
		r.expectRound(slow, span(half, minQuantum-1), span(1000+half, 1))
	})
}

func TestAKeyspaceGainsNothingByAddingUsers(t *testing.T) {
	withRig(t, func(r *rig) {
		const users = 2 * minQuantum
		r.saturate()
		for id := range 2 * users {
			r.send(r.t.Context(), Tenant{Keyspace: "busy", User: strconv.Itoa(id % users)}, id, 1)
		}
		for i := range 4 {
			r.expectRound(slow, span(i*minQuantum, minQuantum))
		}
		if r.waiting != 0 {
			r.t.Errorf("%d waiters remain", r.waiting)
		}
	})
}

func TestBacklogStartsWhenItsTenantIsAloneAgain(t *testing.T) {
	withRig(t, func(r *rig) {
		r.saturate()
		r.send(r.t.Context(), busy, 0, 10*minQuantum)
		r.expectRound(activeFor, span(0, 10*minQuantum))
		r.saturate()
	})
}

func TestCancelledRequestsUseNoQuantum(t *testing.T) {
	withRig(t, func(r *rig) {
		r.saturate()
		ctx, cancel := context.WithCancel(r.t.Context())
		r.send(r.t.Context(), busy, 0, 1)
		r.send(ctx, busy, 100, 2*minQuantum)
		r.send(r.t.Context(), busy, 1, minQuantum-1)
		cancel()
		if _, err := r.Wait(ctx, busy, 1); !errors.Is(err, context.Canceled) {
			r.t.Errorf("got %v", err)
		}
		r.expectRound(slow, span(0, minQuantum))
		if r.waiting != 0 {
			r.t.Errorf("%d waiters remain", r.waiting)
		}
	})
}

func TestQuantumFollowsTheLengthOfRounds(t *testing.T) {
	withRig(t, func(r *rig) {
		r.saturate()
		after := func(rounds int, each time.Duration) (granted int) {
			for range rounds {
				go func() { granted, _ = r.Wait(r.t.Context(), busy, 2*maxQuantum) }()
				r.round(each)
			}
			return granted
		}
		if got := after(1, targetRound); got != minQuantum+minQuantum/16 {
			r.t.Errorf("%d requests after one short round", got)
		}
		if got := after(150, targetRound); got != maxQuantum {
			r.t.Errorf("%d requests after many short rounds", got)
		}
		if got := after(25, slow); got != minQuantum {
			r.t.Errorf("%d requests after long rounds", got)
		}
	})
}

func TestTenantsAreForgottenAlthoughNobodyWaits(t *testing.T) {
	withRig(t, func(r *rig) {
		for i := range uint64(maxShares + 1) {
			r.expectTake(Tenant{Stream: i + 1}, 1, 1)
		}
		if r.round(0); len(r.shares) != 0 {
			r.t.Errorf("%d tenants remain", len(r.shares))
		}
	})
}

// The scheduler relies on two properties of the Go runtime: it polls the network after the runnable
// goroutines, and does so eventually even if there always are some.
func TestIdleDetectorYieldsToRunnableWorkButDoesNotStarve(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	d, err := newIdleDetector()
	if err != nil {
		t.Fatal(err)
	}
	defer d.close()
	var stop atomic.Bool
	var turns atomic.Int64
	var group sync.WaitGroup
	defer group.Wait()
	defer stop.Store(true)
	group.Go(func() { // spins on purpose: it stands for runnable work that keeps a core busy
		for !stop.Load() {
			turns.Add(1)
			runtime.Gosched()
		}
	})
	const rounds = 10
	for range rounds {
		if err := d.await(); err != nil {
			t.Fatal(err)
		}
	}
	// A detector that merely yielded would give the other goroutine about one turn per round.
	if got := turns.Load(); got < 10*rounds {
		t.Errorf("the runnable goroutine had only %d turns in %d rounds", got, rounds)
	}
}

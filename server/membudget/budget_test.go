package membudget

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"net/http"
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/proto/framecodec"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/wait"
)

const mib = 1 << 20

// Calls that hold memory and need more, also from a later stage, all finish within the bound.
func TestGrowingClaimsNeitherDeadlockNorExceedTheBound(t *testing.T) {
	const limit, steps, step = 64 * mib, 6, 8 * mib
	const bound = limit + limit/2 + steps*step
	synctest.Test(t, func(t *testing.T) {
		b := New(limit)
		conns := []*Conn{b.ConnAt(nil), b.ConnAt(nil), b.ConnAt(nil), b.ConnAt(nil)}
		var calls sync.WaitGroup
		for i := range 500 {
			calls.Go(func() {
				r, conn := rand.New(rand.NewPCG(1, uint64(i))), conns[i%len(conns)]
				c := conn.Claim(Call)
				defer c.Release()
				for range 1 + r.IntN(steps) {
					later := conn.Claim(Native)
					err := errors.Join(c.Wait(t.Context(), r.IntN(step)),
						later.Wait(t.Context(), r.IntN(step)))
					b.mu.Lock()
					if held := b.held[Call]; err != nil || held > bound {
						t.Errorf("%d MiB are held: %v", held/mib, err)
					}
					b.mu.Unlock()
					time.Sleep(time.Duration(r.IntN(1000)))
					later.Release()
				}
			})
		}
		calls.Wait()
		if s := b.Stats(); s != (Stats{Limit: limit}) {
			t.Errorf("afterwards: %+v", s)
		}
	})
}

// fill takes claims of a size, each on a new connection, until one is refused. It returns their sum.
func fill(b *Budget, s Stage, size int) (sum int) {
	for sum <= 4*b.Stats().Limit && b.ConnAt(nil).Claim(s).TryGrow(size) == nil {
		sum += size
	}
	return sum
}

func TestEveryPortMayUseTheWholeBudget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, stage := range []Stage{Call, Reply, Native} {
			for size := 2 * Small; size <= 64*mib; size *= 2 {
				if got := fill(New(64*mib), stage, size); got != 64*mib {
					t.Errorf("stage %d, claims of %d bytes: %d bytes were granted", stage, size, got)
				}
			}
		}
	})
}

func TestThePortsShareOneLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(64 * mib)
		fill(b, Call, mib)
		if got := fill(b, Native, mib); got != 4*mib {
			t.Errorf("a full budget granted %d MiB, want the guaranteed 4", got/mib)
		}
	})
}

func TestAFullBudgetStillServesOtherSizes(t *testing.T) {
	sizes := []int{100 << 10, mib, 8 * mib, 64 * mib}
	synctest.Test(t, func(t *testing.T) {
		for _, flood := range sizes {
			b := New(64 * mib)
			fill(b, Call, flood)
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			for _, n := range append(sizes, Small, 65*mib) {
				want := map[int]error{flood: ErrOverloaded, 65 * mib: ErrTooLarge}[n]
				if err := b.ConnAt(nil).Claim(Call).Grow(ctx, n); !errors.Is(err, want) || ctx.Err() != nil {
					t.Errorf("%d bytes among %d: got %v, want %v before the deadline", n, flood, err, want)
				}
			}
			cancel()
		}
	})
}

func TestOneConnectionGetsAllButAShareForOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(64 * mib)
		for conn := b.ConnAt(nil); conn.Claim(Call).TryGrow(mib) == nil; {
		}
		if own, others := b.Stats().Reserved, fill(b, Call, mib); own != 56*mib || others != 8*mib {
			t.Errorf("the connection got %d MiB, and others %d", own/mib, others/mib)
		}
	})
}

// Uploads may fill the budget, but only a quarter of it may be copied at a time.
func TestReceivedRequestsTakeTurnsAtRunning(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size, calls = 60 << 10, 16
		b, running := New(mib), make(chan *Claim, calls)
		for range calls {
			go func() {
				c, body := b.ConnAt(nil).Claim(Call), io.NopCloser(bytes.NewReader(make([]byte, size)))
				r := &http.Request{ProtoMajor: 1, ContentLength: size, Body: body}
				if _, err := c.ReadBody(t.Context(), r, size); err != nil {
					t.Error(err)
				}
				running <- c
			}()
		}
		for left := calls; left > 0; left-- {
			if synctest.Wait(); len(running) != min(left, 4) || b.Stats().Reserved < calls*size {
				t.Fatalf("%d of %d requests run: %+v", len(running), left, b.Stats())
			}
			(<-running).EndExecution() // and its client does not read the response
		}
	})
}

// A response is seldom the size that was reserved for it.
func TestUnreadResponsesOfAnySizeStayWithinTheBound(t *testing.T) {
	const limit = 64 * mib
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	for _, request := range []int{50, 20_000, 250_000} {
		for _, size := range []int{200_000, 250_000, 1_700_000, 2_000_000, 4_000_000, 16_000_000} {
			for _, encoded := range []int{size / 2, size, size / 3 * 4} {
				synctest.Test(t, func(t *testing.T) {
					b := New(limit)
					var unread []*framecodec.Raw
					for err := error(nil); err == nil; {
						c, body := b.ConnAt(nil).Claim(Call), io.NopCloser(bytes.NewReader(zeros[:request]))
						r := &http.Request{ContentLength: int64(request), Body: body}
						_, err = c.ReadBody(ended, r, request)
						if err == nil {
							_, err = c.Fetch(ended, size, func(uint32) (*kv.Response, error) {
								return &kv.Response{Value: zeros[:size]}, nil
							})
						}
						if err == nil {
							unread = append(unread, c.Hold(&framecodec.Raw{Data: zeros[:encoded:encoded]}))
						}
						if c.Release(); b.Stats().Reserved > limit+limit/8+2*encoded {
							t.Fatalf("request %d, response %d, encoded %d: %+v", request, size, encoded, b.Stats())
						}
					}
					for _, m := range unread {
						m.Pool.Put(nil)
					}
				})
			}
		}
	}
}

func TestOneStreamOfSmallMessagesLeavesAShareForOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := New(64 * mib).ConnAt(nil).BatchClaim(Native)
		for c.TryGrow(mib/4) == nil {
		}
		if c.Held() != 56*mib {
			t.Errorf("the stream got %d MiB", c.Held()/mib)
		}
	})
}

func TestAHugeListThatWaitsDoesNotBlockSmallerOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(64 * mib)
		b.ConnAt(nil).Claim(Call).Add(50 * mib)
		conn := b.ConnAt(nil)
		go func() {
			for c := conn.Claim(Call); c.Wait(t.Context(), 4*mib+mib/4) == nil; {
			}
		}()
		synctest.Wait()
		if err := conn.Claim(Call).TryGrow(3 * mib); err != nil {
			t.Error(err)
		}
	})
}

func TestEncodingTakesTurnsButNotBehindStuckWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(64 * mib)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		body := io.NopCloser(bytes.NewReader(zeros[:16*mib]))
		r := &http.Request{ContentLength: 16 * mib, Body: body}
		if _, err := b.ConnAt(nil).Claim(Call).ReadBody(ctx, r, 16*mib); err != nil {
			t.Fatal(err)
		}
		for i := range 5 {
			c := b.ConnAt(nil).Claim(Call)
			c.Add(4 * mib)
			if err := c.BeginEncoding(ctx); (err == nil) != (i < 4) {
				t.Errorf("response %d: %v", i, err)
			}
		}
	})
}

func TestAMessageThatGRPCDropsIsReleased(t *testing.T) {
	b := New(64 * mib)
	b.ConnAt(nil).Claim(Call).Hold(&framecodec.Raw{Data: make([]byte, mib)})
	wait.For(t, "the claim to be released", func() bool {
		runtime.GC()
		return b.Stats().Reserved == 0
	})
}

func TestFetchReservesBeforeTheLeaderSends(t *testing.T) {
	for size, attempts := range map[int]int{10: 1, 100 << 10: 1, 8 * mib: 2} {
		c := New(64 * mib).ConnAt(nil).Claim(Call)
		got, err := c.Fetch(t.Context(), 0, func(limit uint32) (*kv.Response, error) {
			attempts--
			if int(limit) > c.Held() {
				t.Errorf("the limit is %d, but %d bytes are reserved", limit, c.Held())
			}
			r := kv.Request{ResponseLimit: limit}
			return cmp.Or(r.ReserveResponse(size), &kv.Response{Value: make([]byte, size)}), nil
		})
		if err != nil || got != size || c.Held() != size || attempts != 0 {
			t.Errorf("%d bytes: got %d, %d held, %d attempts left, %v", size, got, c.Held(), attempts, err)
		}
	}
}

func TestBodiesOfUnknownLengthAreCountedAndLimited(t *testing.T) {
	for size, want := range map[int]error{0: nil, 513: nil, mib: nil, mib + 1: ErrBodyTooLarge} {
		c := New(64 * mib).ConnAt(nil).Claim(Call)
		r := &http.Request{ContentLength: -1, Body: io.NopCloser(bytes.NewReader(make([]byte, size)))}
		body, err := c.ReadBody(t.Context(), r, mib)
		if !errors.Is(err, want) || err == nil && (len(body) != size || c.Held() != cap(body)) {
			t.Errorf("%d bytes: got %d, %d held, %v", size, len(body), c.Held(), err)
		}
	}
}

// A released claim counts nothing, so memory that it was granted would be used without a limit.
func TestAReleasedClaimIsGrantedNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(64 * mib)
		holder, late := b.ConnAt(nil).Claim(Call), b.ConnAt(nil).Claim(Call)
		holder.Add(64 * mib)
		waited := make(chan error)
		go func() { waited <- late.Wait(t.Context(), 32*mib) }()
		synctest.Wait()
		late.Release()
		holder.Release()
		for name, err := range map[string]error{
			"Wait": <-waited, "Grow": late.Grow(t.Context(), mib), "TryGrow": late.TryGrow(mib),
		} {
			if !errors.Is(err, ErrOverloaded) {
				t.Errorf("%s returned %v, want %v", name, err, ErrOverloaded)
			}
		}
		if s := b.Stats(); s.Reserved != 0 || s.Waiting != 0 {
			t.Errorf("the budget is still in use: %+v", s)
		}
	})
}

// If the parts left their queue, it would seem empty and admit the next request beyond the limit.
func TestInheritedMemoryStaysInItsQueue(t *testing.T) {
	t.Parallel()
	const limit, request, parts = 64 << 20, 8 << 20, 64
	b := New(limit)
	conn := b.ConnAt(nil)
	for admitted := 0; ; admitted += request {
		whole := conn.Claim(Call)
		if whole.TryGrow(request) != nil {
			return
		} else if admitted > limit {
			t.Fatalf("%d bytes were admitted", admitted)
		}
		for range parts {
			conn.Claim(Call).Inherit(whole, request/parts)
		}
		whole.Release()
	}
}

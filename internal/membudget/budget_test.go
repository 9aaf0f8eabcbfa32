package membudget

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"net"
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

// pipeListener accepts connections whose other ends do nothing.
type pipeListener struct{ net.Listener }

func (pipeListener) Accept() (net.Conn, error) {
	near, _ := net.Pipe()
	return near, nil
}

// connect returns the account of a connection that is closed, as by a server, when its read fails.
func connect(t *testing.T, b *Budget) *Conn {
	socket, _ := b.Listen(pipeListener{}).Accept()
	go func() {
		_, _ = socket.Read(make([]byte, 1))
		_ = socket.Close()
	}()
	t.Cleanup(func() { _ = socket.Close() })
	return b.ConnAt(socket.LocalAddr())
}

// Calls that hold memory and need more, also from a later stage, all finish within the bound.
func TestGrowingClaimsNeitherDeadlockNorExceedTheBound(t *testing.T) {
	const limit, steps, step = 64 * mib, 6, 8 * mib
	const bound = limit + steps*step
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
					if held := b.stages[Call].held; err != nil || held > bound {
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

func TestAFullBudgetRefusesOnlyLargeClaims(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(64 * mib)
		b.ConnAt(nil).Claim(Call).Add(64 * mib)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		for n, want := range map[int]error{Small: nil, Small + 1: ErrOverloaded, 65 * mib: ErrTooLarge} {
			if err := b.ConnAt(nil).Claim(Call).Grow(ctx, n); !errors.Is(err, want) || ctx.Err() != nil {
				t.Errorf("%d bytes: got %v, want %v before the deadline", n, err, want)
			}
		}
	})
}

func TestStalledReadersLoseTheirConnectionsOnlyIfOthersNeedMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(64 * mib)
		stall := func() *Conn {
			conn := connect(t, b)
			m := conn.Hold(Call, &framecodec.Raw{Data: make([]byte, 8*mib)})
			t.Cleanup(func() { runtime.KeepAlive(m) })
			return conn
		}
		connect(t, b).Claim(Call).BeginTransfer(0) // a paused client that holds nothing
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		if err := stall().Claim(Call).Wait(ctx, mib); !errors.Is(err, ErrOverloaded) {
			t.Errorf("a connection exceeded its share: %v", err)
		}
		if err := b.ConnAt(nil).Claim(Call).TryGrow(mib); err != nil || b.Stats().Evicted != 0 {
			t.Errorf("with one stalled reader: %v, %+v", err, b.Stats())
		}
		stall() // not for long enough yet
		if err := b.ConnAt(nil).Claim(Call).Grow(t.Context(), mib); err != nil || b.Stats().Evicted != 1 {
			t.Errorf("with two: %v, %+v", err, b.Stats())
		}
	})
}

func TestAStalledStreamDoesNotBlockItsConnectionForEver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(64 * mib)
		conn := connect(t, b)
		defer runtime.KeepAlive(conn.Hold(Call, &framecodec.Raw{Data: make([]byte, 16*mib)}))
		if err := conn.Claim(Call).TryGrow(100 << 10); err != nil {
			t.Errorf("a modest call: %v", err)
		}
		if err := conn.Claim(Call).Grow(t.Context(), mib); err != nil || b.Stats().Evicted != 1 {
			t.Errorf("a large call: %v, %+v", err, b.Stats())
		}
	})
}

func TestAMessageThatGRPCDropsIsReleased(t *testing.T) {
	b := New(64 * mib)
	b.ConnAt(nil).Hold(Call, &framecodec.Raw{Data: make([]byte, mib)})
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
		holder.Add(32 * mib)
		waited := make(chan error)
		go func() { waited <- late.Wait(t.Context(), 8*mib) }()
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

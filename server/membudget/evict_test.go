package membudget

import (
	"context"
	"net"
	"os"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/proto/framecodec"
)

// link is a listener and its only connection, whose client reads at a fixed rate.
type link struct {
	net.Conn
	rate   int // in bytes per second
	ctx    context.Context
	cancel func()
}

func (l link) Accept() (net.Conn, error)   { return l, nil }
func (l link) Addr() net.Addr              { return nil }
func (l link) LocalAddr() net.Addr         { return nil }
func (l link) SetDeadline(time.Time) error { return l.Close() }

func (l link) Close() error {
	l.cancel()
	return nil
}

func (l link) Write(b []byte) (int, error) {
	select {
	case <-time.After(timeFor(len(b), l.rate)):
		return len(b), nil
	case <-l.ctx.Done():
		return 0, os.ErrDeadlineExceeded
	}
}

// reader is a client of a server that interleaves its responses, as HTTP/2 does.
type reader struct {
	*Conn
	socket net.Conn
	turn   chan struct{}
}

func connect(ctx context.Context, b *Budget, rate int) reader {
	ctx, cancel := context.WithCancel(ctx)
	socket, _ := b.Listen(link{rate: rate, ctx: ctx, cancel: cancel}).Accept()
	context.AfterFunc(ctx, func() { _ = socket.Close() })
	return reader{b.ConnAt(socket.LocalAddr()), socket, make(chan struct{}, 1)}
}

var zeros [64 * mib]byte

// get makes a call whose response has a size.
func (r reader) get(ctx context.Context, size int, timeout time.Duration) error {
	const frame = 64 << 10
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	c := r.Claim(Call)
	err := c.Grow(ctx, size)
	if err != nil {
		return err
	}
	m := c.Hold(&framecodec.Raw{Data: zeros[:size:size]})
	defer m.Pool.Put(nil)
	for c.Release(); size > 0 && err == nil; size -= frame {
		r.turn <- struct{}{}
		if _, err = r.socket.Write(zeros[:frame]); err == nil {
			err = ctx.Err()
		}
		<-r.turn
	}
	return err
}

func TestSteadyReadersKeepTheirConnections(t *testing.T) {
	for name, c := range map[string]struct{ clients, calls, size, rate int }{
		"interleaved responses":      {1, 100, mib, 2 * mib},
		"on several connections":     {3, 40, mib, 300 << 10},
		"the largest responses":      {3, 1, 60 * mib, 400 << 10},
		"slow links, patient calls":  {40, 1, 4 * mib, 50 << 10},
		"a trickle, below the limit": {15, 1, 4 * mib, 7 << 10},
	} {
		synctest.Test(t, func(t *testing.T) {
			b := New(64 * mib)
			var calls sync.WaitGroup
			for range c.clients {
				r := connect(t.Context(), b, c.rate)
				for range c.calls {
					calls.Go(func() {
						if err := r.get(t.Context(), c.size, 10*time.Minute); err != nil {
							t.Errorf("%s: %v", name, err)
						}
					})
				}
			}
			calls.Wait()
		})
	}
}

func TestClientsThatTrickleDoNotStarveOthers(t *testing.T) {
	for _, rate := range []int{1, 1 << 10, 20 << 10, 100 << 10} {
		for _, clients := range []int{16, 100} {
			synctest.Test(t, func(t *testing.T) {
				b := New(64 * mib)
				for range clients {
					go func() { _ = connect(t.Context(), b, rate).get(t.Context(), 4*mib, time.Hour) }()
				}
				time.Sleep(3 * time.Second)
				for i := range 5 {
					err := connect(t.Context(), b, 100*mib).get(t.Context(), 4*mib, 7*time.Second)
					if err != nil {
						t.Errorf("call %d, beside %d clients at %d B/s: %v", i, clients, rate, err)
					}
				}
			})
		}
	}
}

// Evictions must not become so frequent that no transfer lasts long enough to finish.
func TestSlowClientsStillFinishUnderOverload(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const seconds, capacity = 600, 16 * 600 / 40
		b := New(64 * mib)
		var completed atomic.Int64
		for range seconds {
			go func() {
				if connect(t.Context(), b, 4*mib/40).get(t.Context(), 4*mib, time.Minute) == nil {
					completed.Add(1)
				}
			}()
			time.Sleep(time.Second)
		}
		if n := completed.Load(); n < capacity*7/10 {
			t.Errorf("%d calls completed, of a possible %d", n, capacity)
		}
	})
}

func TestPausedClientsLoseTheirConnectionsOnlyIfCallsNeedTheirMemory(t *testing.T) {
	for _, ownCall := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			b := New(64 * mib)
			connect(t.Context(), b, 1).Claim(Call).BeginTransfer() // holds nothing
			paused := connect(t.Context(), b, 1)
			defer runtime.KeepAlive(paused.Claim(Call).Hold(&framecodec.Raw{Data: zeros[:]}))
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			if err := paused.Claim(Call).Wait(ctx, 32*mib); err == nil || b.Stats().Evicted != 0 {
				t.Errorf("the client's own watch: %v, %+v", err, b.Stats())
			}
			caller := map[bool]*Conn{false: b.ConnAt(nil), true: paused.Conn}[ownCall]
			if err := caller.Claim(Call).Grow(t.Context(), 32*mib); err != nil || b.Stats().Evicted != 1 {
				t.Errorf("own call %v: %v, %+v", ownCall, err, b.Stats())
			}
		})
	}
}

func TestOtherTrafficDoesNotExcuseAStreamThatIsNeverRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(64 * mib)
		busy := connect(t.Context(), b, 4*mib)
		defer runtime.KeepAlive(busy.Claim(Call).Hold(&framecodec.Raw{Data: zeros[:]}))
		go func() {
			for busy.get(t.Context(), mib, time.Minute) == nil {
			}
		}()
		time.Sleep(time.Minute)
		if err := b.ConnAt(nil).Claim(Call).Grow(t.Context(), 32*mib); err != nil {
			t.Error(err)
		}
	})
}

package cli

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/netdial"
	"github.com/flotilla-kv/flotilla/internal/roundtrip"
)

// longTrip is the round trip from which handshakes can explain why a short attempt has failed.
const longTrip = 50 * time.Millisecond

// timedDialer measures the round trip to the nodes, even if no call gets through.
type timedDialer struct {
	dial     func(ctx context.Context, address string) (net.Conn, error)
	quickest atomic.Int64 // the time of the quickest TCP handshake, or 0
}

func (a *App) newDialer() *timedDialer {
	if a.Dial == nil {
		return &timedDialer{dial: netdial.Dial}
	}
	return &timedDialer{dial: a.Dial}
}

func (d *timedDialer) Dial(ctx context.Context, address string) (net.Conn, error) {
	began := time.Now()
	conn, err := d.dial(ctx, address)
	took, old := int64(time.Since(began)), d.quickest.Load()
	if err == nil && !netdial.Slow(address) && (old == 0 || took < old) {
		d.quickest.CompareAndSwap(old, took) // a lost sample does no harm
	}
	return conn, err
}

// AcquireWithin is like Acquire, with a timeout for short links. If that was too short for the
// handshakes with a distant cluster, it tries again.
func (a *App) AcquireWithin(
	ctx context.Context, timeout time.Duration,
) (c *client.Client, release func() error, err error) {
	try := func() {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		c, release, err = a.Acquire(ctx)
	}
	try()
	if u, ok := errors.AsType[unreachableError](err); ok && !u.refused && u.roundTrip >= longTrip {
		timeout += roundtrip.FirstCall * min(u.roundTrip, roundtrip.Supported)
		try()
	}
	return c, release, err
}

package client

import (
	"sync/atomic"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/flotilla-kv/flotilla/internal/roundtrip"
)

// roundTrips holds what a client knows about its distance, for the timeouts of tools.
type roundTrips struct {
	// quickest is the time of the quickest administrative call, or 0. The first one includes the
	// handshakes, so the estimate errs on the long side.
	quickest atomic.Int64
	// between is the longest round trip between nodes, according to the latest greeting.
	between atomic.Int64
}

func (r *roundTrips) noteCall(took time.Duration) {
	if old := r.quickest.Load(); old == 0 || int64(took) < old {
		r.quickest.CompareAndSwap(old, int64(took)) // a lost sample does no harm
	}
}

func (r *roundTrips) noteGreeting(header metadata.MD) {
	for _, text := range header.Get(roundtrip.Header) {
		if d, err := time.ParseDuration(text); err == nil {
			r.between.Store(int64(max(d, 0)))
		}
	}
}

func (r *roundTrips) betweenNodes() time.Duration { return time.Duration(r.between.Load()) }

func (r internalClient) RoundTrip() time.Duration {
	trips := &r.c.roundTrips
	return min(time.Duration(trips.quickest.Load()), roundtrip.Supported) +
		min(trips.betweenNodes(), roundtrip.Supported)
}

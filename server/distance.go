package server

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/roundtrip"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/server/internal/alarm"
)

// A node measures its links with support requests, and with time requests, which also reach the
// nodes that share no range with it.

const (
	// measureTimeout is the longest round trip that a node can tell from silence.
	measureTimeout = 3 * time.Second
	// tooFarChecks is how many measurements in a row must be too long.
	tooFarChecks = 2
)

// pollTrips is what the latest poll of the time has shown about the links.
type pollTrips struct {
	longest time.Duration
	// doubtful lists the addresses that have not answered, or only after roundtrip.TooLong.
	doubtful []string
}

// roundTrip returns the longest round trip to another node, by which this node extends its timeouts
// and widens its windows. It is at most roundtrip.Supported, and safe for concurrent use.
func (n *node) roundTrip() time.Duration {
	longest := max(time.Duration(n.supportTrip.Load()), n.s.clocks.trips.Load().longest)
	return min(longest, roundtrip.Supported)
}

// distance is like roundTrip, but uses only the fastest measurement of each link, which load does
// not lengthen.
func (n *node) distance() time.Duration {
	return min(time.Duration(n.supportTrip.Load()), roundtrip.Supported)
}

func (n *node) hasDistantPeer() bool {
	const nearby = 2 * time.Millisecond
	return n.distance() > nearby
}

// noteSupportTrip keeps the lock of the support table off the paths that call roundTrip.
func (n *node) noteSupportTrip() {
	n.supportTrip.Store(int64(farthestPeer(n.support.Status()).MinRoundTrip))
}

// reportTooFar keeps a warning raised while a peer is farther away than is supported. Such a peer
// may seem down, and reject support requests, so it is measured on a connection of its own.
func (n *node) reportTooFar(ctx context.Context) error {
	streak := 0
	return ctxtime.Every(ctx, longLinkEvery, func() {
		far, longest := n.measure(ctx, n.mayBeTooFar())
		if len(far) == 0 || n.shortOfCPU() || n.peerShortOfCPU(ctx, ids.NodeID(far[0])) {
			streak = 0
			n.s.alarms.Clear(finding.TooFarAlarm)
			return
		}
		text := fmt.Sprintf("has a slow link: the round trip of %v to n%d is longer than the %v that Flotilla supports, so nodes may seem down or fail to start: %s",
			longest.Round(time.Millisecond), far[0], roundtrip.Supported, finding.TooFarRemedy)
		if streak++; streak >= tooFarChecks &&
			n.s.alarms.Raise(finding.TooFarAlarm, alarm.Alarm{Text: text, Others: far}) {
			n.cfg.Logger.Warn("this node " + text)
		}
	})
}

// mayBeTooFar returns the addresses of the peers whose links are worth measuring. Timely support
// proves that a link is short.
func (n *node) mayBeTooFar() (addrs []string) {
	addrs = slices.Clone(n.s.clocks.trips.Load().doubtful)
	for _, p := range n.support.Status() {
		addr, known := n.registry.Address(p.Node)
		if !known || !answers(p) || p.MinRoundTrip == 0 {
			continue
		}
		addrs = slices.DeleteFunc(addrs, func(a string) bool { return a == addr })
		if p.MinRoundTrip > roundtrip.TooLong {
			addrs = append(addrs, addr)
		}
	}
	return addrs[:min(len(addrs), maxTimePeers)]
}

// measure returns the nodes at addrs that are too far, in order, and the round trip to the first.
func (n *node) measure(ctx context.Context, addrs []string) (far []uint64, first time.Duration) {
	trips := map[uint64]time.Duration{}
	var mu sync.Mutex
	var wg sync.WaitGroup
	for _, addr := range addrs {
		wg.Go(func() {
			request := &adminpb.TimeRequest{ClusterId: n.cluster}
			a, err := n.s.requestTime(ctx, addr, measureTimeout, request)
			if err == nil && a.roundTrip > roundtrip.TooLong {
				mu.Lock()
				defer mu.Unlock()
				trips[a.GetNodeId()] = a.roundTrip
			}
		})
	}
	wg.Wait()
	if far = slices.Sorted(maps.Keys(trips)); len(far) == 0 {
		return nil, 0
	}
	return far, trips[far[0]]
}

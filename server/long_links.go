package server

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/nodelease"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/server/internal/alarm"
)

// The support duration is not adapted to the round trip automatically: it bounds failover time,
// and a restarted node waits for the longest duration that it ever promised. The node recommends a
// value instead.

const (
	longLinkEvery = 2 * time.Second
	// longLinkChecks gives the nodes at both ends the time to notice a shortage of CPU time.
	longLinkChecks = cpuSamples
)

// reportLongLinks keeps a warning raised while the round trip to a peer is too long for
// --support-duration.
func (n *node) reportLongLinks(ctx context.Context) error {
	streak := 0
	return ctxtime.Every(ctx, longLinkEvery, func() {
		duration, interval := n.cfg.SupportDuration, n.cfg.SupportInterval
		peers := n.support.Status()
		text := longLinkAdvice(peers, duration, interval)
		far := farthestPeer(peers).Node
		warning := alarm.Alarm{Text: text, Others: []uint64{uint64(far)}}
		if text == "" || n.shortOfCPU() || n.peerShortOfCPU(ctx, far) {
			streak = 0
			n.s.alarms.Clear(finding.LongLinkAlarm)
		} else if streak++; streak >= longLinkChecks &&
			n.s.alarms.Raise(finding.LongLinkAlarm, warning) {
			n.cfg.Logger.Warn("this node " + text)
		}
	})
}

// peerShortOfCPU reports whether a peer has a CPU alarm, which explains its late responses.
func (n *node) peerShortOfCPU(ctx context.Context, peer ids.NodeID) bool {
	replies := n.admin.ProbePeers(ctx, []*metapb.NodeDescriptor{{NodeId: uint64(peer)}})
	return len(replies) > 0 &&
		slices.ContainsFunc(replies[0].GetAlarms(), func(a *adminpb.Alarm) bool {
			return finding.OfAlarm(a.GetName(), false).ShortOfCPU()
		})
}

// answers reports whether a peer's round trips are recent. Those of a dead node are stale.
func answers(p nodelease.Status) bool { return p.SupportLeft > -2*maxSupport }

func farthestPeer(peers []nodelease.Status) (farthest nodelease.Status) {
	for _, p := range peers {
		if answers(p) && p.MinRoundTrip > farthest.MinRoundTrip {
			farthest = p
		}
	}
	return farthest
}

// longLinkAdvice returns the text of the warning, or "" if every round trip is short enough.
//
// A grant is valid for 0.9 of the duration, measured from its request. The next grant arrives one
// interval plus one round trip after that request, so support lapses if this sum is larger. The
// warning threshold is 0.8, to allow for jitter. The recommended value also tolerates one lost
// datagram.
func longLinkAdvice(peers []nodelease.Status, duration, interval time.Duration) string {
	farthest := farthestPeer(peers)
	roundTrip := farthest.MinRoundTrip
	if roundTrip+interval <= duration*8/10 {
		return ""
	}
	const step = 50 * time.Millisecond
	enough := ((roundTrip*5/4+2*interval)*10/9 + step - 1).Truncate(step)
	remedy := fmt.Sprintf("configure all nodes with --support-duration %v", enough)
	if enough > maxSupport {
		remedy = fmt.Sprintf("use --support-duration %v, the maximum, and a shorter --support-interval, or a faster link",
			maxSupport)
	}
	return fmt.Sprintf("has a slow link: the round trip of %v to %v is too long for --support-duration %v, so leases lapse and reads wait for a quorum: %s; if the distance is intended, %s",
		roundTrip.Round(time.Millisecond), farthest.Node, duration,
		finding.SlowLink.Remedy(), remedy)
}

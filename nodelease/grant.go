package nodelease

import (
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
)

// requester is this node's state for requesting support from a peer. The support that the peer has
// granted is published in Peer.view.
type requester struct {
	last      sent  // the latest request, even if it has been answered
	notified  Epoch // last epoch reported to OnSupported
	sequence  uint64
	sent      [maxOutstanding]sent // ring buffer indexed by sequence number
	roundTrip time.Duration
	// roundTrips is a ring buffer of recent round-trip times.
	roundTrips [roundTripSamples]time.Duration
}

// roundTripSamples is how many round trips Status.MinRoundTrip covers.
const roundTripSamples = 16

// sent describes a request.
type sent struct {
	sequence  uint64        // 0 if answered or unused
	at        time.Duration // lease clock
	deviation time.Duration // Config.Deviation at that time
	jumps     uint64        // Table.jumps at that time
	wall      int64         // milliseconds
}

// Request builds the next support request to a node. It returns false if none should be sent,
// because the node is not wanted or the local disk is stalled. Call it immediately before sending,
// and before stamping the frame. It is safe for concurrent use.
//
// A node with a hung disk must lose its leaderships even if its network still works: it cannot
// commit, and no other node can take over while it has support.
func (t *Table) Request(to ids.NodeID) (Request, bool) {
	if t == nil {
		return Request{}, false
	}
	p := t.lookup(to)
	if p == nil || p.wanted.Load() <= 0 || !t.cfg.Healthy() {
		return Request{}, false
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	a := &p.requester
	if a.sequence > 0 && t.Now() < a.last.at+t.cfg.Duration {
		t.jumpedSince(&a.last) // notices a jump even if no read does
	}
	a.sequence++
	now := sent{
		sequence: a.sequence, at: t.Now(), jumps: t.jumps.Load(),
		deviation: t.cfg.Deviation(), wall: t.cfg.Physical.Wall(),
	}
	a.sent[a.sequence%maxOutstanding], a.last = now, now
	p.counts.requests++
	return Request{
		Incarnation: t.cfg.Incarnation, Sequence: a.sequence, Duration: t.cfg.Duration,
		Ceiling: t.wantedCeiling(now.wall), Digest: p.acks.Load(), Wall: now.wall,
	}, true
}

// wantedCeiling returns the ceiling to request (R9a), high enough to cover all reads during the
// promise. It is based on the wall clock: the granting node's wall clock passes it anyway within D
// of the request, so a failover does not advance any clock. If the hybrid clock is already further
// ahead, the ceiling is slightly above the hybrid clock instead. If ceilings were always based on
// the hybrid clock, each withdrawal would advance that clock past one ceiling and so push the next
// one up by another D.
func (t *Table) wantedCeiling(wall int64) hlc.Timestamp {
	at := func(ms int64, d time.Duration) hlc.Timestamp {
		return hlc.New(max(ms, 0)+d.Milliseconds(), 0)
	}
	clock := t.cfg.Clock.Peek()
	if canary.On(canary.CeilingFromHybrid) {
		return clock + at(0, t.cfg.Duration)
	}
	return max(at(wall, t.cfg.Duration), clock+at(0, ceilingIncrement))
}

// HandleGrant processes a grant on the requesting side. It ignores grants for an earlier
// incarnation, and for requests that were already answered or forgotten. It is safe for concurrent
// use.
func (t *Table) HandleGrant(from ids.NodeID, g Grant) {
	if t == nil {
		return
	}
	p := t.lookup(from)
	if p == nil || g.Incarnation != t.cfg.Incarnation || g.Epoch == 0 {
		return
	}
	t.mu.Lock()
	slot := &p.requester.sent[g.Sequence%maxOutstanding]
	if g.Sequence != 0 && slot.sequence == g.Sequence {
		request := *slot
		*slot = sent{}
		t.noteSupport(p, g, request)
	}
	t.runCallbacks() // releases t.mu
}

func (t *Table) noteSupport(p *Peer, g Grant, r sent) {
	now := t.Now()
	p.requester.roundTrip = now - r.at
	p.requester.roundTrips[p.counts.grants%roundTripSamples] = p.requester.roundTrip
	p.offset.noteRoundTrip(now, g.Wall-(r.wall+t.cfg.Physical.Wall())/2)
	p.counts.grants++

	next := supported{
		View:    View{Epoch: g.Epoch, Until: t.countsUntil(r.at, now), Ceiling: g.Ceiling},
		request: r,
	}
	if last := p.view.Load(); last != nil {
		if g.Epoch < last.Epoch {
			return // belongs to a promise that has ended
		}
		// Within one promise, earlier grants remain valid regardless of the order of arrival.
		if g.Epoch == last.Epoch {
			next.Ceiling = max(next.Ceiling, last.Ceiling)
			if last.Until >= next.Until {
				next.Until, next.request = last.Until, last.request
			}
		}
	}
	lapsed := now >= p.View().Until
	p.view.Store(&next)
	if now >= next.Until {
		return // too late to count; Expire reports the lapse if necessary
	}
	if lapsed && p.present.Load() {
		p.counts.lapses++ // a short lapse that was not reported
	}
	if !p.present.Swap(true) || p.requester.notified != g.Epoch {
		p.requester.notified = g.Epoch
		t.mu.events.supported(p, g.Epoch)
	}
	t.expect(p.absentAt())
}

// countsUntil returns when the requester must stop relying on a grant (R4): D after the request was
// sent, minus a safety margin. The granter measures D from receipt, which is later, on a clock
// whose rate may differ by twice the maximum drift (rho). The margin exceeds that difference, so
// the requester stops relying on the promise before the granter can withdraw it.
func (t *Table) countsUntil(sentAt, now time.Duration) time.Duration {
	d := t.cfg.Duration
	if !canary.On(canary.LeaseNoMargin) {
		d -= d / marginDivisor
	}
	if canary.On(canary.LeaseFromReceipt) {
		return now + d
	}
	return sentAt + d
}

package core

import (
	"bytes"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A view's snapshot, without a bound on clock offsets.
//
// A view needs a timestamp T at or above the version of every write that was acknowledged, or
// returned by any read, before the call. A client gets T from any node (clocks_relay.go), whose own
// core collects it in a round. A round ends with either of two proofs, and T is then the highest
// stamp. Neither proof holds a writer or wakes a dormant range.
//
// By quorum. Each such version is the timestamp of a committed log entry: the write's own, or a
// lock of its transaction, possibly in another range. A quorum of that range has adopted a stamp at
// or above it, and a node's clock never goes back, even in a restart. The round pings all nodes.
// The placement driver's node responds with the current nodes, and with a number, spare, that every
// quorum exceeds (placement.Driver.Quorums). Once all listed nodes but spare have responded, one of
// them was in every quorum. The list is part of the round, so a stale list costs only time.
//
// By coverage, if more nodes are silent or no driver responds. The leader of a range, or a majority
// of its dormant replicas, waits for the range's locks and returns a timestamp that is at or above
// all its acknowledged writes (span.go). The round requests that from every node, for all ranges at
// once, until the responses cover the user keys or clocksTimeout has passed. It reports the rest as
// uncovered, and a read there must confirm that its keys have no lock and no version above T. It
// would not do to trust a range because a majority of it has responded: a commit timestamp can come
// from another range.
//
// Callers share rounds. One is in flight, and callers that arrive meanwhile wait for the next,
// because the responses so far may predate a write that they must see.

const (
	// clocksTimeout, plus clocksTimeoutTrips round trips, is how long a round waits for uncovered
	// spans. It outlasts a failover.
	clocksTimeout      = time.Second
	clocksTimeoutTrips = 8
	// clocksPause separates the passes of a round that waits for them.
	clocksPause = 20 * time.Millisecond
	// Above maxDirectNodes nodes, all share the rounds of the driver's node. That adds a round
	// trip, but the messages then grow with the number of nodes, and not with its square.
	maxDirectNodes = 9
	// maxUncovered limits the spans of a response. Further ones are joined with the last.
	maxUncovered = 64
)

// clockRounds is the state of a core's rounds. All but the first three fields are hints.
type clockRounds struct {
	self    ids.NodeID // 0 unless the core is a node's
	running *clockRound
	next    subQueue // the callers of the next round

	nodes  []ids.NodeID // the last round's list, if it had one
	driver ids.NodeID   // the node that sent it
	// unavailable has the spans that the last round left uncovered. The next does not wait.
	unavailable []kv.Check
	// refused has the last time at which each node refused the verb; see clocks_relay.go.
	refused map[ids.NodeID]time.Duration
}

// clockRound is one round. It consists of passes, each of which sends requests to all nodes.
type clockRound struct {
	callers  subQueue
	deadline time.Duration
	pause    alarm
	passes   int
	calls    int // of the current pass, in flight

	pinged    map[ids.NodeID]bool // in the current pass
	responded map[ids.NodeID]bool
	nodes     []ids.NodeID // nil until the driver has listed them
	spare     int
	uncovered []kv.Check
}

// SetNode declares that the core collects clocks for the callers of a node.
func (c *Core) SetNode(self ids.NodeID) { c.clocks.self = self }

// joinRound makes a call wait for the next round.
func (c *Core) joinRound(now time.Duration, l *subrequest) {
	s := &c.clocks
	c.drop(l)
	l.state = subWaits
	c.setTimer(l, 0)
	switch s.next.push(l); {
	case s.running == nil:
		c.beginClockRound(now)
	case canary.On(canary.ViewJoinsRound):
		s.running.callers.push(s.next.pop())
	}
}

func (c *Core) beginClockRound(now time.Duration) {
	s, r := &c.clocks, &clockRound{responded: map[ids.NodeID]bool{}}
	for l := s.next.pop(); l != nil; l = s.next.pop() {
		r.callers.push(l)
	}
	s.running, r.uncovered = r, []kv.Check{{Key: []byte{kv.UserPrefix}, End: []byte{kv.EndPrefix}}}
	c.nextOrder++
	r.pause = alarm{order: c.nextOrder, index: notArmed}
	r.pause.run = func(time.Duration) { c.clockPass(r) }
	if len(s.nodes) <= maxDirectNodes || s.self == 0 || s.self == s.driver {
		c.clockPass(r)
		return
	}
	c.callNode(now, s.driver, kv.CollectClocks(kv.ClocksDelegate), 0, func(resp *kv.Response) {
		if resp.Code != kv.CodeOK {
			c.clockPass(r)
			return
		}
		c.Stamp(c.now, resp.Timestamp)
		c.endClockRound(r, resp.Spans())
	})
}

// clockPass begins a pass. The first only pings, which is enough unless something has failed.
func (c *Core) clockPass(r *clockRound) {
	nodes := c.clocks.nodes
	if r.passes++; r.passes <= 2 { // slow pings must not use up the time for coverage
		r.deadline = c.now + clocksTimeout + clocksTimeoutTrips*c.RoundTrip()
	}
	if r.passes > 1 || nodes == nil {
		nodes = slices.Compact(slices.Sorted(slices.Values(append(c.knownNodes(), nodes...))))
	}
	r.pinged = make(map[ids.NodeID]bool, len(nodes))
	for _, n := range nodes {
		c.pingForClock(r, n)
		if r.passes > 1 {
			c.requestCoverage(r, n, r.uncovered[0].Key)
		}
	}
	if r.calls == 0 {
		c.continueClockRound(r)
	}
}

// pingForClock pings a node, unless that is in flight or can add nothing.
func (c *Core) pingForClock(r *clockRound, n ids.NodeID) {
	if r.pinged[n] || r.responded[n] && r.nodes != nil {
		return
	}
	r.pinged[n] = true
	c.callInRound(r, n, kv.CollectClocks(kv.ClocksPing), func(resp *kv.Response) {
		// Only a node produces these codes, so a frame with its stamp has arrived.
		if resp.Code == kv.CodeOK || resp.Code == kv.CodeUnknownVerb {
			r.responded[n] = true
		}
		if nodes, spare := resp.ListedNodes(); nodes != nil {
			r.nodes, r.spare, c.clocks.driver = nodes, spare, n
			for _, listed := range nodes {
				c.pingForClock(r, listed)
			}
		}
	})
}

// requestCoverage requests the timestamps of a node's ranges, from a key to the last uncovered one.
func (c *Core) requestCoverage(r *clockRound, n ids.NodeID, from []byte) {
	if len(r.uncovered) == 0 || bytes.Compare(from, r.uncovered[len(r.uncovered)-1].End) >= 0 {
		return
	}
	request := &kv.Request{
		Verb: kv.VerbNodeTimestamp, Flags: kv.FlagBrief,
		Key: from, End: r.uncovered[len(r.uncovered)-1].End,
	}
	c.callInRound(r, n, request, func(resp *kv.Response) {
		switch {
		case resp.Code == kv.CodeOK:
			c.Stamp(c.now, resp.Timestamp)
			r.uncovered = without(r.uncovered, resp.Spans())
			if resp.More && bytes.Compare(resp.ResumeKey, from) > 0 {
				c.requestCoverage(r, n, resp.ResumeKey)
			}
		case resp.Code == kv.CodeDenied && r.nodes == nil:
			// A client collects for itself only while no node can. If it may not read all keys
			// either, all that is left is a response from every node that it knows.
			r.nodes = c.knownNodes()
		}
	})
}

// callInRound sends a request of the current pass. handle runs only if the round is still running.
func (c *Core) callInRound(
	r *clockRound, n ids.NodeID, request *kv.Request, handle func(*kv.Response),
) {
	r.calls++
	c.callNode(c.now, n, request, r.deadline, func(resp *kv.Response) {
		if c.clocks.running == r {
			handle(resp)
			r.calls--
			c.continueClockRound(r)
		}
	})
}

// continueClockRound ends a round or its pass, if that is due.
func (c *Core) continueClockRound(r *clockRound) {
	switch {
	case r.hasQuorums() || len(r.uncovered) == 0:
		c.clocks.nodes = r.nodes
		c.endClockRound(r, nil)
	case r.calls > 0:
	case r.passes == 1:
		c.clockPass(r)
	case c.now+clocksPause < r.deadline && len(without(r.uncovered, c.clocks.unavailable)) > 0:
		c.timers.arm(&r.pause, c.now+clocksPause)
	default:
		c.clocks.nodes = r.nodes
		c.endClockRound(r, r.uncovered)
	}
}

// hasQuorums reports whether a member of every quorum has responded.
func (r *clockRound) hasQuorums() bool {
	silent := 0
	for _, n := range r.nodes {
		if !r.responded[n] {
			silent++
		}
	}
	if canary.On(canary.ViewSparesTwoNodes) {
		silent--
	}
	return r.nodes != nil && silent <= r.spare
}

func (c *Core) endClockRound(r *clockRound, uncovered []kv.Check) {
	s := &c.clocks
	s.running, s.unavailable = nil, uncovered
	if len(uncovered) > maxUncovered {
		last := kv.Check{Key: uncovered[maxUncovered-1].Key, End: uncovered[len(uncovered)-1].End}
		uncovered = append(slices.Clone(uncovered[:maxUncovered-1]), last)
	}
	for l := r.callers.pop(); l != nil; l = r.callers.pop() {
		c.end(l.op, kv.Collected(c.stamp, uncovered))
	}
	if s.next.first != nil {
		c.beginClockRound(c.now)
	}
}

// without returns the parts of spans that are outside of others. Both are sorted and disjoint.
func without(spans, others []kv.Check) (rest []kv.Check) {
	for _, s := range spans {
		for len(others) > 0 && bytes.Compare(others[0].End, s.Key) <= 0 {
			others = others[1:]
		}
		for _, o := range others {
			if bytes.Compare(o.Key, s.End) >= 0 {
				break
			}
			if bytes.Compare(s.Key, o.Key) < 0 {
				rest = append(rest, kv.Check{Key: s.Key, End: o.Key})
			}
			s.Key = o.End
		}
		if bytes.Compare(s.Key, s.End) < 0 {
			rest = append(rest, s)
		}
	}
	return rest
}

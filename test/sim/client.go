package sim

import (
	"errors"
	"math/rand/v2"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/ids"
	clusterversion "github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

var errNoAnswer = errors.New("lookup timed out")

// client is a simulated client process. It runs the real retry logic (package core), one call at a
// time.
type client struct {
	sim  *Sim
	id   int
	core *core.Core
	rand *rand.Rand
	// connGen is the generation of the connection to each node. It is incremented when the
	// connection breaks, which drops all messages in flight.
	connGen map[ids.NodeID]int
	sent    map[[2]uint64]bool // writes already sent, by sequence and operation
	due     time.Duration      // time of the scheduled tick; 0 if unscheduled
	// arrival is when the last request reaches each node. Only calm runs keep requests in order.
	arrival map[ids.NodeID]time.Duration

	dead  bool                 // the client has crashed and no longer sends or receives
	fuse  int                  // transaction requests left until the client dies; 0 means never
	died  func()               // called when the client dies
	feeds map[ids.NodeID]*feed // watch streams

	locksSent    int           // lock requests so far
	far          time.Duration // half of the requests are delayed by up to this
	stalledUntil time.Duration // requests are delayed until this time
	// set if a node reported that a write's record may have been garbage collected
	forgotten bool
}

var _ core.Effects = (*client)(nil)

// narrowWindows returns the per-node limits on in-flight requests that clients use; 0 selects the
// default. A low limit forces a transaction's requests to queue behind one another.
func narrowWindows() []int { return []int{0, 1, 2, 5} }

func newClient(s *Sim, id int) *client {
	c := &client{sim: s, id: id, rand: s.clientRand, connGen: map[ids.NodeID]int{},
		sent: map[[2]uint64]bool{}, feeds: map[ids.NodeID]*feed{},
		arrival: map[ids.NodeID]time.Duration{}}
	c.core = core.New(core.Config{
		Client: s.clientRand.Uint64() | 1, Random: s.clientRand.Uint64,
		AttemptTimeout: 700 * time.Millisecond, PartBytes: s.options.Txns.PartBytes,
		Window: narrowWindows()[id%len(narrowWindows())], NodeTimestampsFrom: 2 * (id % 2),
	}, c)
	return c
}

// Wall implements core.WallClock. Clients have the fastest wall clock of all nodes.
func (c *client) Wall() int64 { return c.sim.checker.lease.highest }

// start begins a call. The response goes to its Done callback.
func (c *client) start(call *core.Call) {
	c.core.Start(c.sim.loop.now, call)
	c.arm()
}

// arm schedules the core's next tick.
func (c *client) arm() {
	next := c.core.Next()
	if c.dead || next == 0 || (c.due != 0 && c.due <= next) {
		return
	}
	c.due = next
	c.sim.loop.after(next-c.sim.loop.now, func() {
		if c.due != next || c.dead {
			return
		}
		c.due = 0
		c.core.Tick(c.sim.loop.now)
		c.arm()
	})
}

// Send sends a request to a node over a stream.
func (c *client) Send(to ids.NodeID, r *kv.Request) {
	s := c.sim
	if c.dead || c.dies(r) {
		return
	}
	if to == 0 {
		to = s.machines[c.rand.IntN(len(s.machines))].id
	}
	if r.Identity.Client != 0 && r.Verb != kv.VerbHeartbeat {
		k := [2]uint64{r.Identity.Sequence, uint64(r.Identity.Operation)}
		if c.sent[k] {
			s.count("retries_of_writes")
		}
		c.sent[k] = true
	}
	if r.Verb == kv.VerbLock {
		c.locksSent++
	}
	n := s.nodes[to]
	life := c.connGen[to]
	data := encodeRequest(r)
	if n == nil || !n.alive || n.table == nil || chance(s.net.rand, s.clientLoss) {
		s.loop.after(s.net.delay(), func() { c.lost(to) })
		return
	}
	if s.injector.intercept(c, n, r) {
		return
	}
	incarnation, stamp := n.incarnation, c.core.HighestStamp()
	delay := max(c.stalledUntil-s.loop.now, 0) + s.net.delay()
	if c.far > 0 && chance(c.rand, 0.5) {
		delay += between(c.rand, 0, c.far)
	}
	if s.options.Calm { // as on a real stream; a release that was late would end the next hold
		c.arrival[to] = max(c.arrival[to]+1, s.loop.now+delay)
		delay = c.arrival[to] - s.loop.now
	}
	s.loop.after(delay, func() {
		if n.incarnation != incarnation || c.connGen[to] != life {
			return
		}
		n.run(func() {
			// Real frames carry the client's stamp. Holds need it for progress, because a write on
			// a slow clock would be older than a hold that has arrived first. No result may depend
			// on it, so runs with faults omit it.
			if s.options.Calm {
				_ = n.clock.Update(stamp)
			}
			c.serve(n, life, data)
		})
	})
}

// dies reports whether the client crashes before sending r, which happens after a set number of
// transaction requests.
func (c *client) dies(r *kv.Request) bool {
	switch r.Verb {
	case kv.VerbAtomic, kv.VerbLock, kv.VerbRefresh, kv.VerbDecide, kv.VerbResolve:
	default:
		return false
	}
	if c.fuse == 0 {
		return false
	}
	if c.fuse--; c.fuse > 0 {
		return false
	}
	c.dead = true
	c.sim.loop.after(0, c.died)
	return true
}

// serve handles a request at the node's end of the stream.
func (c *client) serve(n *node, life int, data []byte) {
	s := c.sim
	request, err := decodeRequest(data)
	if err != nil {
		s.fail("decode request: %v", err)
		return
	}
	if n.table == nil {
		return
	}
	s.txnHistory.released(request)
	answered := false
	n.submit(request, func(r *kv.Response) {
		if answered {
			s.fail("request %d of client %d was answered twice", request.ID, c.id)
			return
		}
		answered = true
		if id := request.Identity; isCommitStep(request) {
			s.loop.tracef("%s answers %s %d.%d of client %d: %s at %d %s", n, request.Verb,
				id.Sequence, id.Operation, c.id, r.Code, r.Timestamp, r.Message)
		}
		if r.Code == kv.CodeUnknownOutcome || r.Code == kv.CodeOK && r.MaybeApplied {
			c.forgotten = true
		}
		out := *r
		out.ID = request.ID
		reply := encodeResponse(&out, n.clock.Peek())
		s.loop.after(s.net.delay(), func() {
			if c.connGen[n.id] != life || !n.alive || c.dead {
				return
			}
			if chance(s.net.rand, s.clientLoss) {
				s.count("replies_lost")
				if canary.On(canary.TxnAbortUnasked) && request.Verb == kv.VerbCommit {
					refusal := &kv.Response{ID: request.ID, Code: kv.CodeLocked}
					c.core.Response(s.loop.now, n.id, refusal)
				}
				c.lost(n.id)
				return
			}
			response, stamp, err := decodeResponse(reply)
			if err != nil {
				s.fail("decode response: %v", err)
				return
			}
			if s.finalized() {
				c.core.SetClusterVersion(clusterversion.Newest)
			}
			c.core.NodeStamp(s.loop.now, n.id, stamp)
			c.core.Response(s.loop.now, n.id, response)
			c.arm()
		})
	})
}

// lost breaks the connection to a node.
func (c *client) lost(n ids.NodeID) {
	if c.dead {
		return
	}
	c.connGen[n]++
	c.sim.count("streams_broken")
	c.core.Lost(c.sim.loop.now, n)
	c.arm()
}

// Lookup queries a random node, which forwards to the placement driver if necessary.
func (c *client) Lookup(token uint64, r *adminpb.LookupRequest) {
	s := c.sim
	n := s.machines[c.rand.IntN(len(s.machines))]
	done := false
	finish := func(reply *adminpb.LookupReply, err error) {
		if !done && !c.dead {
			done = true
			c.core.LookupDone(s.loop.now, token, reply, err)
			c.arm()
		}
	}
	s.loop.after(time.Second, func() { finish(nil, errNoAnswer) })
	s.loop.after(s.net.delay(), func() {
		n.run(func() {
			n.lookup(r, func(reply *adminpb.LookupReply) {
				stamp := n.clock.Peek()
				s.loop.after(s.net.delay(), func() {
					c.core.Stamp(s.loop.now, stamp)
					finish(reply, nil)
				})
			})
		})
	})
}

// lookup answers locally if it can, and otherwise queries the placement driver.
func (n *node) lookup(r *adminpb.LookupRequest, done func(*adminpb.LookupReply)) {
	if n.driver == nil {
		return
	}
	if n.driver.Active() {
		done(n.driver.Lookup(r))
		return
	}
	if reply := n.localLookup(r); reply != nil {
		done(reply)
		return
	}
	target := n.control.driverNode()
	n.sim.net.call(n, target, func(reply func(func())) {
		if target.driver != nil && target.driver.Active() {
			out := target.driver.Lookup(r)
			reply(func() { done(out) })
		}
	})
}

// localLookup answers for a single key from the node's own replicas.
func (n *node) localLookup(r *adminpb.LookupRequest) *adminpb.LookupReply {
	if len(r.End) != 0 || r.Reverse {
		return nil
	}
	d, leader, ok := n.table.Route(r.Start)
	if !ok {
		return nil
	}
	return &adminpb.LookupReply{Ranges: []*adminpb.RangeInfo{{
		Descriptor_: d, LeaderNode: uint64(leader),
	}}, Nodes: nodesOf(d)}
}

func nodesOf(d *metapb.RangeDescriptor) []*metapb.NodeDescriptor {
	var out []*metapb.NodeDescriptor
	for _, r := range d.Replicas {
		id := ids.NodeID(r.NodeId)
		out = append(out, &metapb.NodeDescriptor{NodeId: r.NodeId, Address: id.String()})
	}
	return out
}

// lostNode breaks every client's connection to a node whose process has exited.
func (s *Sim) lostNode(n ids.NodeID) {
	for _, c := range s.clients {
		c := c
		s.loop.after(s.net.delay(), func() { c.lost(n) })
		if f := c.feeds[n]; f != nil {
			s.loop.after(s.net.delay(), f.lost)
		}
	}
}

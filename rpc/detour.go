package rpc

import (
	"slices"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/signal"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/multiraft"
)

// A detour carries Raft and lease support messages in datagrams when no stream can be opened to a
// node but some packets still get through. A stream needs connectivity in both directions. For
// example, in a ring of three nodes with one-way links there are no streams at all, although each
// node can reach any other directly or through the third. A detour is either direct or goes through
// one relay node.
//
// A node without a stream to a peer sends it probes, both directly and through each possible relay
// in turn. The peer replies with probes even if its own stream works, because a firewall may block
// only the connections that one side opens. Each probe tells the peer on which route its probes are
// arriving, and echoes the number of the last probe received. The detour is open while both
// directions work, and all data is sent on the route that the receiver reported. Probes are padded
// to the maximum datagram size, which rules out routes that drop large packets. The detour ends
// when both nodes have streams again.
//
// Correctness does not depend on delivery, because Raft retransmits. Frames may be lost but are
// never reordered. A relay forwards frames unchanged: the original sender sets the timestamp and
// checksum. Detours do not open between nodes at different cluster versions, because versions
// propagate only on streams.
//
// Only the hello on a stream proves that the peer's disk was not rolled back. A node therefore
// ignores detour traffic from a process that has not completed a stream handshake; otherwise it
// might count a vote from a rolled-back node.

// Detour timing and limits.
const (
	// probeInterval is the time between rounds of probes.
	probeInterval = 200 * time.Millisecond
	// maxMissedProbes is how many consecutive probes may be lost before a route counts as down.
	maxMissedProbes = 5
	// A node that stays silent for probeBackoffAfter rounds is probably dead, and is then probed
	// only once in probeBackoffRounds.
	probeBackoffAfter, probeBackoffRounds = 25, 5
	// Limits of a detour's send queue. Like a stream's queue, it rejects messages when full.
	maxDetourMessages = 4096
	maxDetourBytes    = 4 << 20
)

// detours holds all of a node's detours. Safe for concurrent use.
type detours struct {
	wake signal.Signal // signals queued messages

	strict bool // ignore processes that have not completed a handshake

	mu         sync.Mutex
	peers      map[ids.NodeID]*detour
	handshakes map[ids.NodeID]uint64 // each peer's incarnation in its last accepted hello
	datagrams  map[ids.NodeID]uint64 // received from each peer; see Link
	// used is an upper bound on the probe and frame numbers of all ended detours. A new detour
	// starts above it, because a peer that has kept its side open ignores lower numbers.
	used uint64
}

// detour is the routing state for a peer while at least one direction lacks a stream. Guarded by
// detours.mu.
type detour struct {
	open      bool
	sent      uint64     // number of the last probe sent
	echoed    uint64     // highest probe number that the peer has echoed
	relay     ids.NodeID // relay that carries this node's datagrams to the peer; 0 if direct
	version   version.Cluster
	silent    int  // rounds since the peer's last probe
	requested bool // the peer has no stream to this node

	incarnation uint64                // incarnation that sent the received probes
	received    uint64                // number of the last probe received
	byRoute     map[ids.NodeID]uint64 // last probe number received on each route
	best        ids.NodeID            // route that the peer is told to use

	queue []multiraft.Message
	bytes int
	frame uint64 // number of the last frame sent
	in    assembly
}

// probe is a datagram that tests one route.
type probe struct {
	number          uint64
	via             ids.NodeID // relay that carries this probe; 0 if direct
	route           ids.NodeID // route that the peer should use to reach this probe's sender
	echoIncarnation uint64     // incarnation of the peer that sent the echoed probe
	echo            uint64     // number of the last probe received from the peer
	version         version.Cluster
	noStream        bool // the sender has no stream to the receiver
}

func newDetours() *detours {
	return &detours{
		wake: signal.New(), peers: make(map[ids.NodeID]*detour),
		handshakes: make(map[ids.NodeID]uint64), datagrams: make(map[ids.NodeID]uint64),
	}
}

// get returns the detour to a node, creating it if necessary. REQUIRES: mu.
func (d *detours) get(n ids.NodeID) *detour {
	p := d.peers[n]
	if p == nil {
		p = &detour{byRoute: make(map[ids.NodeID]uint64), sent: d.used, frame: d.used}
		d.peers[n] = p
	}
	return p
}

// noteHandshake records that a peer's incarnation has completed a handshake.
func (d *detours) noteHandshake(n ids.NodeID, incarnation uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.handshakes[n] = incarnation
}

// hasHandshake reports whether datagrams from a peer's incarnation may be accepted.
func (d *detours) hasHandshake(n ids.NodeID, incarnation uint64) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return !d.strict || d.handshakes[n] == incarnation
}

// end discards the detour to a node that is reachable again, along with its queue.
func (d *detours) end(n ids.NodeID) (dropped int, opened bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	p := d.peers[n]
	if p == nil {
		return 0, false
	}
	delete(d.peers, n)
	// Skip enough probe numbers that a stale echo cannot open the next detour.
	d.used = max(d.used, p.sent+maxMissedProbes+1, p.frame)
	return len(p.queue), p.open
}

// isRequested reports whether a node has recently requested a detour to this one.
func (d *detours) isRequested(n ids.NodeID) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	p := d.peers[n]
	return p != nil && p.requested && p.silent <= maxMissedProbes
}

// isOpen reports whether the detour to a node is open, and returns its relay (0 if direct).
func (d *detours) isOpen(n ids.NodeID) (by ids.NodeID, open bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	p := d.peers[n]
	if p == nil || !p.open {
		return 0, false
	}
	return p.relay, true
}

// enqueue queues messages on the detour to a node. taken reports whether the detour is open, and ok
// whether its queue had room.
func (d *detours) enqueue(n ids.NodeID, msgs []multiraft.Message) (taken, ok bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	p := d.peers[n]
	if p == nil || !p.open {
		return false, false
	}
	size := 0
	for i := range msgs {
		size += messageBytes(&msgs[i])
	}
	full := len(p.queue)+len(msgs) > maxDetourMessages || p.bytes+size > maxDetourBytes
	if full && len(p.queue) > 0 {
		return true, false
	}
	p.queue = append(p.queue, msgs...)
	p.bytes += size
	d.wake.Give()
	return true, true
}

// dequeue removes and returns the queued messages for one node, choosing the lowest node ID with a
// non-empty queue. It returns node ID 0 if all queues are empty.
func (d *detours) dequeue() (ids.NodeID, []multiraft.Message) {
	d.mu.Lock()
	defer d.mu.Unlock()
	var first ids.NodeID
	for n, p := range d.peers {
		if len(p.queue) > 0 && (first == 0 || n < first) {
			first = n
		}
	}
	if first == 0 {
		return 0, nil
	}
	p := d.peers[first]
	msgs := p.queue
	p.queue, p.bytes = nil, 0
	return first, msgs
}

// nextFrame returns the next frame number for a node.
func (d *detours) nextFrame(n ids.NodeID) uint64 {
	d.mu.Lock()
	defer d.mu.Unlock()
	p := d.get(n)
	p.frame++
	return p.frame
}

// next returns this round's probe for a node and the routes to send it on, and reports whether the
// detour has opened or closed. others lists the possible relays; noStream is set if this node has
// no stream to n.
func (d *detours) next(
	n ids.NodeID, others []ids.NodeID, at version.Cluster, noStream bool,
) (b probe, routes []ids.NodeID, changed bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	p := d.get(n)
	p.silent++
	was := p.open
	p.open = p.silent <= maxMissedProbes && p.echoed > 0 && p.sent-p.echoed <= maxMissedProbes &&
		p.version == at
	changed = p.open != was
	if p.silent > probeBackoffAfter && p.silent%probeBackoffRounds != 0 {
		return probe{}, nil, changed
	}
	p.sent++
	p.best = p.chooseRoute()
	routes = append(routes, 0)
	if p.relay != 0 {
		routes = append(routes, p.relay)
	}
	if len(others) > 0 {
		if turn := others[p.sent%uint64(len(others))]; !slices.Contains(routes, turn) {
			routes = append(routes, turn)
		}
	}
	return probe{
		number: p.sent, route: p.best, echoIncarnation: p.incarnation, echo: p.received,
		version: at, noStream: noStream,
	}, routes, changed
}

// chooseRoute returns the route that the peer should use: the direct route if it works, otherwise
// the previous choice if it works, otherwise the route of the latest probe.
func (p *detour) chooseRoute() ids.NodeID {
	best, newest := p.best, uint64(0)
	for _, route := range []ids.NodeID{0, p.best} {
		if at := p.byRoute[route]; at > 0 && p.received-at <= maxMissedProbes {
			return route
		}
	}
	for route, at := range p.byRoute {
		if at > newest || at == newest && route < best {
			best, newest = route, at
		}
	}
	return best
}

// handleProbe processes a probe from a peer's incarnation. own is this node's incarnation.
func (d *detours) handleProbe(n ids.NodeID, incarnation, own uint64, b probe) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.strict && d.handshakes[n] != incarnation {
		return
	}
	p := d.get(n)
	if incarnation != p.incarnation {
		p.incarnation, p.received, p.best, p.in = incarnation, 0, 0, assembly{}
		clear(p.byRoute)
	}
	if _, known := p.byRoute[b.via]; !known && len(p.byRoute) >= maxSupportPeers {
		return
	}
	p.byRoute[b.via] = max(p.byRoute[b.via], b.number)
	if b.number < p.received {
		return // stale probe
	}
	p.received, p.silent, p.version, p.requested = b.number, 0, b.version, b.noStream
	if b.echoIncarnation == own && b.echo <= p.sent {
		p.echoed, p.relay = max(p.echoed, b.echo), b.route
	}
}

// addFragment adds a fragment and returns the frame once it is complete. It accepts fragments only
// from the peer incarnation that sent the latest probes.
func (d *detours) addFragment(n ids.NodeID, incarnation uint64, body []byte) ([]byte, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	p := d.peers[n]
	if p == nil || p.incarnation != incarnation {
		return nil, nil
	}
	return p.in.add(body)
}

package rpc

import "github.com/flotilla-kv/flotilla/internal/ids"

// Link is what this node knows about the network between itself and a peer. Lease support cannot
// show a link that is cut in one direction, because a detour restores it.
type Link struct {
	// Datagrams counts those accepted from the peer, on any route. Nodes that share a range send
	// each other at least one a second: support requests, or probes while they have no stream.
	Datagrams uint64
	// Relay is the node through which they arrive, or 0 if they arrive directly.
	Relay ids.NodeID
	// Stream is false if the stream to the peer has failed.
	Stream bool
}

// Link returns the state of the link to a peer. Safe for concurrent use.
func (t *Transport) Link(n ids.NodeID) Link {
	l, d := Link{Stream: t.reaches(n)}, t.detours
	d.mu.Lock()
	defer d.mu.Unlock()
	if p := d.peers[n]; p != nil {
		l.Relay = p.best
	}
	l.Datagrams = d.datagrams[n]
	return l
}

// countDatagram counts a datagram from a peer that has passed the handshake.
func (d *detours) countDatagram(n ids.NodeID) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.datagrams[n]++
}

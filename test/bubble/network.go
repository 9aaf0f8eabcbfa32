package bubble

import (
	"cmp"
	"net/netip"
	"sync"
	"time"
)

// Name is a host name that leads to the site that World.Point has chosen.
const Name = "flotilla.test"

// latency is the one-way delay of a link, unless Separate has changed it. Without a delay, a busy
// client would stop the clock.
const latency = time.Millisecond

// Place is a *Site with all its nodes and tools, a *Node, or a *Host.
type Place interface{ addresses() []netip.Addr }

type link struct{ from, to netip.Addr }

// network is the state of all links and ports. One mutex guards it, and all hosts and connections.
type network struct {
	mu        sync.Mutex
	cut       map[link]bool
	delays    map[link]time.Duration // one way; latency if absent
	listeners map[netip.AddrPort]*listener
	sockets   map[netip.AddrPort]*socket
	conns     map[*conn]bool
	named     []netip.Addr // what Name resolves to
	dials     int
}

func newNetwork() *network {
	return &network{
		cut: map[link]bool{}, delays: map[link]time.Duration{}, conns: map[*conn]bool{},
		listeners: map[netip.AddrPort]*listener{}, sockets: map[netip.AddrPort]*socket{},
	}
}

// Cut drops all packets between a place and some others. Connections stall, and stay open.
func (w *World) Cut(a Place, others ...Place) { w.net.setCut(a, others, true) }

// Heal undoes Cut. Stalled connections continue.
func (w *World) Heal(a Place, others ...Place) { w.net.setCut(a, others, false) }

func (n *network) setCut(a Place, others []Place, cut bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, l := range links(a, others) {
		n.cut[l] = cut
	}
	for c := range n.conns {
		c.changed.Broadcast()
	}
}

// Separate sets the round-trip time between a place and some others, for all that is sent from now
// on. Separate(rtt, site, site) sets it inside a site. A dial takes one round trip, and so does a
// call to a bucket, which is at World.Storage. Bandwidth is unlimited.
func (w *World) Separate(rtt time.Duration, a Place, others ...Place) {
	w.net.mu.Lock()
	defer w.net.mu.Unlock()
	for _, l := range links(a, others) {
		w.net.delays[l] = max(rtt/2, time.Microsecond)
	}
}

// delay returns the one-way delay of a link. The caller holds the mutex.
func (n *network) delay(from, to netip.Addr) time.Duration {
	return cmp.Or(n.delays[link{from, to}], latency)
}

// links returns both directions of every link between a place and some others.
func links(a Place, others []Place) (all []link) {
	for _, b := range others {
		for _, x := range a.addresses() {
			for _, y := range b.addresses() {
				if x != y {
					all = append(all, link{x, y}, link{y, x})
				}
			}
		}
	}
	return all
}

// Point makes Name lead to the nodes of a site. As with DNS, open connections are unaffected.
func (w *World) Point(s *Site) {
	w.net.mu.Lock()
	defer w.net.mu.Unlock()
	w.net.named = nil
	for _, n := range s.Nodes {
		w.net.named = append(w.net.named, n.ip)
	}
}

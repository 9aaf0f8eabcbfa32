package history

import (
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/internal/eventkind"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/rpc"
	"github.com/flotilla-kv/flotilla/server/internal/alarm"
)

const (
	// ObserveEvery is the interval at which Observe must be called.
	ObserveEvery = time.Second
	// faultAfter is the number of consecutive observations that establish a fault on a link. A peer
	// without a stream may send just under one probe a second. Observations are counted, not timed,
	// so that a node does not blame its peers for its own pause.
	faultAfter = 2
	// pauseAfter is the gap between observations that counts as a pause of the process.
	pauseAfter = 3 * ObserveEvery
)

// Observation is the state of a node at one moment. Events are the differences between two.
type Observation struct {
	Peers  []Peer // all other members
	Alarms []alarm.Alarm
	State  metapb.NodeStanding
	// RunsDriver makes this the node that records who joins and leaves. A node that leaves cannot
	// do so, because its records leave with it.
	RunsDriver bool
}

// Peer is another member of the cluster.
type Peer struct {
	Node    ids.NodeID
	Address string
	Shares  bool // a range has replicas on both nodes, so they exchange datagrams
	rpc.Link
}

// fault is what is wrong with a link. The zero value is a healthy link.
type fault struct {
	silent   bool
	relay    ids.NodeID
	noStream bool // only if the peer is heard directly
}

type link struct {
	datagrams uint64
	stream    bool
	fault     fault // as reported
	seen      fault // in the last observations, of which there were streak
	streak    int
}

// nodeWatch holds the previous observation.
type nodeWatch struct {
	mu    sync.Mutex
	at    time.Time // zero before the first observation
	last  Observation
	links map[ids.NodeID]*link
}

// Started records the start of this node.
func (r *Recorder) Started(version string) {
	r.nodeEvent(false, 0, "%v started, running version %s", r.cfg.Self, version)
}

func (r *Recorder) nodeEvent(warning bool, peer ids.NodeID, format string, args ...any) {
	e := &activitypb.Event{
		Kind: eventkind.Node, Warning: warning, Text: fmt.Sprintf(format, args...),
	}
	s := summary{after: " more changes of " + r.cfg.Self.String()}
	if peer != 0 {
		e.Peers = []uint64{uint64(peer)}
		s.after = fmt.Sprintf(" more changes between %v and %v", r.cfg.Self, peer)
	}
	r.events.add(e, s)
}

// Observe records what has changed since the previous call.
func (r *Recorder) Observe(o Observation) {
	w, now := &r.nodes, r.cfg.Now()
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.at.IsZero() {
		if gap := now.Sub(w.at); gap >= pauseAfter {
			r.nodeEvent(true, 0, "%v did not run for about %s: it was paused, or starved of CPU",
				r.cfg.Self, humanize.Seconds(gap.Seconds()))
		}
		if o.RunsDriver {
			r.compareMembers(w.last.Peers, o.Peers)
		}
	}
	if o.State != w.last.State {
		r.nodeEvent(false, 0, "%v is %s", r.cfg.Self, stateName(o.State))
	}
	r.compareAlarms(w.last.Alarms, o.Alarms)
	r.compareLinks(o.Peers)
	w.at, w.last = now, o
}

func stateName(s metapb.NodeStanding) string {
	switch s {
	case metapb.NodeStanding_NODE_STANDING_DRAINING:
		return "draining"
	case metapb.NodeStanding_NODE_STANDING_DECOMMISSIONING:
		return "being decommissioned"
	case metapb.NodeStanding_NODE_STANDING_DECOMMISSIONED:
		return "decommissioned"
	}
	return "active again"
}

func (r *Recorder) compareMembers(before, after []Peer) {
	has := func(peers []Peer, n ids.NodeID) bool {
		return slices.ContainsFunc(peers, func(p Peer) bool { return p.Node == n })
	}
	for _, p := range after {
		if !has(before, p.Node) {
			r.nodeEvent(false, p.Node, "%v (%s) joined the cluster", p.Node, p.Address)
		}
	}
	for _, p := range before {
		if !has(after, p.Node) {
			r.nodeEvent(false, p.Node, "%v (%s) left the cluster", p.Node, p.Address)
		}
	}
}

func (r *Recorder) compareAlarms(before, after []alarm.Alarm) {
	has := func(alarms []alarm.Alarm, name string) bool {
		return slices.ContainsFunc(alarms, func(a alarm.Alarm) bool { return a.Name == name })
	}
	record := func(a alarm.Alarm, raised bool, text string) {
		r.events.add(&activitypb.Event{Kind: eventkind.Alarm, Warning: raised, Text: text},
			summary{after: fmt.Sprintf(" more changes of the alarm %s on %v", a.Name, r.cfg.Self)})
	}
	for _, a := range after {
		if !has(before, a.Name) {
			record(a, true, fmt.Sprintf("%s: %v %s", a.Name, r.cfg.Self, a.Text))
		}
	}
	for _, a := range before {
		if !has(after, a.Name) {
			record(a, false, fmt.Sprintf("%s: cleared on %v", a.Name, r.cfg.Self))
		}
	}
}

// compareLinks updates the links and records their changes. REQUIRES: nodes.mu.
func (r *Recorder) compareLinks(peers []Peer) {
	links := make(map[ids.NodeID]*link, len(peers))
	for _, p := range peers {
		l := r.nodes.links[p.Node]
		// Silence means nothing between nodes that share no range. But a peer that was cut off and
		// lost its replicas for that reason stays faulty, until there is a stream to it again.
		switch faulty := l != nil && l.fault != (fault{}); {
		case !p.Shares && faulty && p.Stream:
			r.linkChanged(p.Node, l.fault, fault{})
			continue
		case !p.Shares && !faulty:
			continue
		case l == nil:
			l = &link{datagrams: p.Datagrams, stream: p.Stream}
		default:
			if before := l.fault; l.observe(p.Link) {
				r.linkChanged(p.Node, before, l.fault)
			}
		}
		links[p.Node] = l
	}
	r.nodes.links = links
}

// observe updates the link, and reports whether its fault has changed.
func (l *link) observe(now rpc.Link) (changed bool) {
	var f fault
	switch {
	case now.Datagrams == l.datagrams:
		f.silent = true
	case now.Relay != 0:
		f.relay = now.Relay
	default:
		f.noStream = !now.Stream
	}
	if f != l.seen {
		l.seen, l.streak = f, 0
	}
	l.datagrams, l.stream, l.streak = now.Datagrams, now.Stream, l.streak+1
	if f == l.fault || f != (fault{}) && l.streak < faultAfter {
		return false
	}
	l.fault = f
	return true
}

func (r *Recorder) linkChanged(peer ids.NodeID, before, after fault) {
	self := r.cfg.Self
	switch {
	case after.silent:
		r.nodeEvent(true, peer, "%v cannot hear %v: nothing has arrived from it for %v", self, peer,
			faultAfter*ObserveEvery)
	case after.relay != 0:
		r.nodeEvent(true, peer, "%v hears %v only through %v: packets from %[2]v to %[1]v are lost",
			self, peer, after.relay)
	case after.noStream && before.silent:
		r.nodeEvent(true, peer, "%v hears %v again, but cannot connect to it", self, peer)
	case after.noStream:
		r.nodeEvent(true, peer, "%v hears %v, but cannot connect to it", self, peer)
	case before.noStream:
		r.nodeEvent(false, peer, "%v can connect to %v again", self, peer)
	default:
		r.nodeEvent(false, peer, "%v hears %v again", self, peer)
	}
}

func (w *nodeWatch) currentLinks() (all []*activitypb.Link) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, n := range slices.Sorted(maps.Keys(w.links)) {
		l := w.links[n]
		all = append(all, &activitypb.Link{
			Peer: uint64(n), Silent: l.fault.silent, Relay: uint64(l.fault.relay),
			NoStream: l.fault != fault{} && !l.stream,
		})
	}
	return all
}

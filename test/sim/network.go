package sim

import (
	"errors"
	"io"
	"math/rand/v2"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/rpc"
	"github.com/flotilla-kv/flotilla/store"
)

var errLink = errors.New("simulated link is cut")

// profile describes the delays and faults of a run's network.
type profile struct {
	min, max  time.Duration // bounds of the delay
	loss      float64       // probability that a frame is lost and its connection breaks
	duplicate float64       // probability that a frame arrives twice
	reorder   bool          // links are not FIFO
	// slowSnapshot is the probability that a snapshot takes seconds.
	slowSnapshot float64
	// late is the probability that a support datagram takes seconds, in which case it may reach a
	// later incarnation.
	late float64
}

// link is one direction between two nodes.
type link struct {
	cut     bool
	last    time.Duration // arrival of the latest frame, for FIFO
	connGen int           // connection number; frames of earlier connections are lost
}

// network carries frames between nodes and requests between clients and nodes.
type network struct {
	sim     *Sim
	rand    *rand.Rand
	profile profile
	links   map[[2]ids.NodeID]*link
	// Support links have their own state and random stream.
	support     map[[2]ids.NodeID]*link
	supportRand *rand.Rand
	// block, if set by a scenario, reports whether to drop a Raft message.
	block func(from, to ids.NodeID, m *multiraft.Message) bool
}

// newNetwork creates a network with a random delay and fault profile.
func newNetwork(s *Sim, r *rand.Rand) *network {
	w := &network{
		sim: s, rand: r, links: map[[2]ids.NodeID]*link{},
		support: map[[2]ids.NodeID]*link{}, supportRand: stream(s.options.Seed, concernSupport),
		profile: profile{
			min: 200 * time.Microsecond, max: between(r, 1, 12) * time.Millisecond,
		},
	}
	w.profile.slowSnapshot = r.Float64() * 0.5
	switch r.IntN(3) {
	case 0:
		w.profile.loss = r.Float64() * 0.02
	case 1:
		w.profile.loss = r.Float64() * 0.02
		w.profile.duplicate, w.profile.reorder = r.Float64()*0.1, true
		w.profile.late = r.Float64() * 0.02
	}
	return w
}

func (w *network) link(from, to ids.NodeID) *link { return linkOf(w.links, from, to) }

func (w *network) supportLink(from, to ids.NodeID) *link { return linkOf(w.support, from, to) }

func linkOf(links map[[2]ids.NodeID]*link, from, to ids.NodeID) *link {
	k := [2]ids.NodeID{from, to}
	l := links[k]
	if l == nil {
		l = &link{}
		links[k] = l
	}
	return l
}

func (w *network) delay() time.Duration {
	if chance(w.rand, 0.02) {
		return between(w.rand, w.profile.max, 4*w.profile.max)
	}
	return between(w.rand, w.profile.min, w.profile.max)
}

// carry calls run on the receiving node after a delay, unless the link is cut or the frame is lost.
// lost, if set, is called on the sender when the frame breaks the connection.
func (w *network) carry(from, to *node, run func(), lost func()) {
	l := w.link(from.id, to.id)
	if l.cut {
		return // the sender is not notified
	}
	d := w.delay()
	if chance(w.rand, w.profile.loss) {
		w.sim.count("frames_lost")
		l.connGen++ // also drops the frames in flight
		if lost != nil {
			from.after(d, lost)
		}
		return
	}
	at := w.sim.loop.now + d
	if !w.profile.reorder {
		at = max(at, l.last)
		l.last = at
	}
	life := l.connGen
	deliver := func() {
		if w.link(from.id, to.id).cut || (life != l.connGen && !w.profile.reorder) {
			return
		}
		to.run(run)
	}
	w.sim.loop.after(at-w.sim.loop.now, deliver)
	if chance(w.rand, w.profile.duplicate) {
		w.sim.count("frames_duplicated")
		w.sim.loop.after(at-w.sim.loop.now+w.delay(), deliver)
	}
}

// stormMessages is the limit on the messages that one Raft worker pass may send to one node.
// Correct code never reaches it, but two replicas that reply to each other endlessly do if the
// network duplicates frames.
const stormMessages = 2000

// nodeTransport is one node's side of the network.
type nodeTransport struct {
	n *node
}

var _ multiraft.Transport = (*nodeTransport)(nil)

// Send encodes the frame immediately, so that nodes share no memory, and sends it.
func (t *nodeTransport) Send(to ids.NodeID, msgs []multiraft.Message) bool {
	s := t.n.sim
	peer := s.nodes[to]
	if peer == nil || !t.n.alive {
		return false
	}
	if len(msgs) > stormMessages {
		s.fail("%s sent %d messages to %s in one batch: replicas are in a message loop",
			t.n, len(msgs), to)
		return false
	}
	s.checker.sent(t.n, msgs)
	msgs = s.dormancy.disturbNotices(t, peer, s.net.filter(t.n.id, to, msgs))
	if len(msgs) > 0 {
		t.sendFrame(peer, msgs, 0)
	}
	return true
}

// sendFrame stamps and encodes a frame now, and puts it on the link after a delay.
func (t *nodeTransport) sendFrame(peer *node, msgs []multiraft.Message, delay time.Duration) {
	s, to := t.n.sim, peer.id
	frame := multiraft.Frame{From: t.n.id, Stamp: t.n.clock.Peek(), Messages: msgs}
	if durable := t.n.store.Identity().Record().Bound; frame.Stamp > durable {
		s.fail("%s stamped a frame with %d, above its durable bound %d", t.n, frame.Stamp, durable)
	}
	host := t.n.host
	incarnation, streams, sender := peer.incarnation, s.rollback.streams, t.n.process()
	streams.wants(t.n, peer)
	for _, data := range rpc.EncodeFrames(&frame) {
		arrive := func() {
			if !s.net.profile.reorder && peer.incarnation != incarnation || peer.host == nil {
				return // the stream closed when its process exited
			}
			if !streams.accepts(peer, sender) {
				return
			}
			f, err := rpc.DecodeFrame(data)
			if err != nil {
				s.fail("decode frame: %v", err)
				return
			}
			peer.host.Receive(f)
			if f.Stamp > peer.clock.Peek() { // the stamp was rejected
				peer.stampRejected()
			}
		}
		if delay == 0 {
			s.net.carry(t.n, peer, arrive, func() { host.Unreachable(to) })
		} else {
			s.loop.after(delay, func() { s.net.carry(t.n, peer, arrive, nil) })
		}
	}
}

// filter removes the messages that a scenario blocks.
func (w *network) filter(from, to ids.NodeID, msgs []multiraft.Message) []multiraft.Message {
	if w.block == nil {
		return msgs
	}
	var kept []multiraft.Message
	for i := range msgs {
		if !w.block(from, to, &msgs[i]) {
			kept = append(kept, msgs[i])
		}
	}
	return kept
}

// SendSnapshot reads the whole snapshot and sends it as one message. done receives the result.
func (t *nodeTransport) SendSnapshot(
	to ids.NodeID, h *metapb.SnapshotHeader, o *store.OutgoingSnapshot, done func(error),
) {
	s, n := t.n.sim, t.n
	finish := func(err error) { done(err); n.wake() }
	var chunks [][]byte
	for {
		c, err := o.Next()
		if err == io.EOF {
			break
		}
		if err != nil {
			o.Close()
			n.after(0, func() { finish(err) })
			return
		}
		chunks = append(chunks, append([]byte(nil), c...))
	}
	o.Close()
	peer := s.nodes[to]
	if peer == nil {
		n.after(0, func() { finish(errLink) })
		return
	}
	s.count("snapshots_sent")
	n.sim.loop.tracef("%s snapshot of r%d to %s: %d chunks", n.id, h.RangeId, to, len(chunks))
	streams, sender := s.rollback.streams, n.process()
	streams.wants(n, peer)
	answered := false
	answer := func(err error) {
		if !answered {
			answered = true
			finish(err)
		}
	}
	n.after(10*time.Second, func() { answer(errLink) })
	arrive := func() {
		s.net.carry(n, peer, func() {
			if !streams.accepts(peer, sender) {
				return
			}
			peer.receiveSnapshot(h, chunks, func(err error) {
				s.net.carry(peer, n, func() { answer(err) }, nil)
			})
		}, func() { answer(errLink) })
	}
	if chance(s.net.rand, s.net.profile.slowSnapshot) {
		s.count("snapshots_slow") // the range may change before the snapshot arrives
		s.loop.after(between(s.net.rand, time.Second, 8*time.Second), arrive)
		return
	}
	arrive()
}

// call runs handle on another node and delivers its reply to the calling process. If either frame
// is lost there is no reply, so the caller needs a timeout.
func (w *network) call(from, to *node, handle func(reply func(func()))) {
	incarnation := from.incarnation
	w.carry(from, to, func() {
		handle(func(back func()) {
			w.carry(to, from, func() {
				if from.incarnation == incarnation {
					back()
				}
			}, nil)
		})
	}, nil)
}

// carrySupport delivers a support datagram. Losses are silent, and a very late datagram reaches
// whichever incarnation is running by then.
func (w *network) carrySupport(from, to *node, run func()) {
	l, r := w.supportLink(from.id, to.id), w.supportRand
	if l.cut || chance(r, w.profile.loss) {
		return
	}
	d := between(r, w.profile.min, w.profile.max)
	incarnation := to.incarnation
	deliver := func() {
		if w.supportLink(from.id, to.id).cut {
			return
		}
		if !w.profile.reorder && w.profile.late == 0 && to.incarnation != incarnation {
			return // the stream closed when its process exited
		}
		to.run(run)
	}
	if chance(r, w.profile.late) {
		w.sim.count("support_frames_late")
		w.sim.loop.after(between(r, 50*time.Millisecond, 5*time.Second), deliver)
		return
	}
	at := w.sim.loop.now + d
	if !w.profile.reorder {
		at = max(at, l.last)
		l.last = at
	}
	w.sim.loop.after(at-w.sim.loop.now, deliver)
	if chance(r, w.profile.duplicate) {
		w.sim.loop.after(at-w.sim.loop.now+between(r, w.profile.min, 4*w.profile.max), deliver)
	}
}

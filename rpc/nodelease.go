package rpc

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/flotilla-kv/flotilla/internal/fullness"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/netdial"
	"github.com/flotilla-kv/flotilla/nodelease"
)

// Lease support between nodes is exchanged over UDP, with one datagram per request and one per
// grant.
//
// A support promise must not expire just because a node is busy. On a gRPC stream a request passes
// through five goroutines in two saturated processes, and each goroutine must wait to be scheduled.
// Measured over gRPC with 300 ranges and 512 clients on two cores, 250 ms promises started to
// expire within a minute, and an idle pair of nodes needed 15 wake-ups per exchange. With
// datagrams, one goroutine writes and one reads, there is no head-of-line blocking or TCP backoff
// after a partition, and a lost datagram is replaced within one interval.
//
// Each datagram carries the cluster ID, the receiver's ID, and the sender's incarnation and nonce.
// Once an incarnation has completed a stream handshake, its first datagram is checked by
// Config.CheckHello as if it were a hello, and is handled only if that check succeeds.

// Support timing and limits.
const (
	// OnDemandDivisor limits read-triggered request rounds to one per interval/OnDemandDivisor. A
	// node whose clock is behind would otherwise send them continuously.
	OnDemandDivisor = 10
	// addressTTL is how long a resolved address is used before it is refreshed in the background.
	addressTTL = 5 * time.Second
	// maxTasks limits the queued lookups and the queued handshakes. Excess tasks are dropped, and
	// the next datagram retries them.
	maxTasks = 256
	// maxSupportPeers limits the tracked peers, as package nodelease does. Datagrams from
	// additional peers are rejected.
	maxSupportPeers = 4096
	// Buffer sizes: maxDatagram fits any datagram, including detour traffic, and maxSupportDatagram
	// fits a support datagram.
	maxDatagram        = 1280
	maxSupportDatagram = 512
	// lookupTimeout bounds the wait for a DNS lookup.
	lookupTimeout = 2 * time.Second
	// readPause is the delay after a failed read, so that the listener does not spin on a broken
	// socket.
	readPause = 10 * time.Millisecond
)

// supportTable is the part of *nodelease.Table that this package uses.
type supportTable interface {
	Wanted() []ids.NodeID
	Request(to ids.NodeID) (nodelease.Request, bool)
	HandleRequest(from ids.NodeID, r nodelease.Request) (nodelease.Grant, bool)
	HandleGrant(from ids.NodeID, g nodelease.Grant)
	HandleFullness(from ids.NodeID, l fullness.Level)
	Requested() <-chan struct{}
}

// DatagramConn is the part of net.UDPConn that a node uses.
type DatagramConn interface {
	ReadFromUDPAddrPort([]byte) (int, netip.AddrPort, error)
	WriteToUDPAddrPort([]byte, netip.AddrPort) (int, error)
	LocalAddr() net.Addr
	Close() error
}

// supporter sends and receives lease support datagrams.
type supporter struct {
	t           *Transport
	conn        DatagramConn
	cluster     uint64
	incarnation uint64
	nonce       uint64
	handshakes  chan func(context.Context) // may block on the disk
	lookups     chan func(context.Context) // may block on DNS
	forwarding  *rate.Limiter              // limits relayed datagrams

	mu    sync.Mutex
	peers map[ids.NodeID]*supportPeer
}

// supportPeer is a peer's address and identity. Guarded by supporter.mu.
type supportPeer struct {
	name string // host:port from Config.Resolve; addr is the IP address that it resolves to
	addr netip.AddrPort
	due  bool // addr needs a new lookup

	incarnation, nonce uint64 // of the peer process that passed the handshake; zero until then
	handshaking        bool
	lastRejection      string // last rejection logged, to avoid repeats
}

func newSupporter(t *Transport) *supporter {
	h := t.cfg.Hello()
	return &supporter{
		t: t, conn: t.cfg.SupportConn,
		cluster: h.GetClusterId(), incarnation: h.GetLife(), nonce: h.GetMark(),
		handshakes: make(chan func(context.Context), maxTasks),
		lookups:    make(chan func(context.Context), maxTasks),
		forwarding: rate.NewLimiter(forwardRate, forwardBurst),
		peers:      make(map[ids.NodeID]*supportPeer),
	}
}

// run exchanges datagrams until ctx ends, and then closes the socket.
func (s *supporter) run(ctx context.Context) {
	var wg sync.WaitGroup
	wg.Go(func() { s.requestLoop(ctx) })
	wg.Go(func() { s.requestOnDemand(ctx) })
	wg.Go(func() { runTasks(ctx, s.handshakes) })
	wg.Go(func() { runTasks(ctx, s.lookups) })
	wg.Go(func() { s.refresh(ctx) })
	wg.Go(func() { s.probeLoop(ctx) })
	wg.Go(func() { s.sendDetours(ctx) })
	wg.Go(func() { s.listen(ctx) })
	<-ctx.Done()
	_ = s.conn.Close() // stops the listener
	wg.Wait()
}

// requestLoop sends one round of requests per interval.
func (s *supporter) requestLoop(ctx context.Context) {
	for ctx.Err() == nil {
		s.round()
		s.t.cfg.Pause(ctx, s.t.cfg.SupportInterval)
	}
}

// requestOnDemand sends an extra round of support requests whenever a read is waiting for support.
func (s *supporter) requestOnDemand(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-s.t.support.Requested():
		}
		s.round()
		s.t.cfg.Pause(ctx, s.t.cfg.SupportInterval/OnDemandDivisor)
	}
}

// round sends a request to every node whose support is needed. Each request is built just before it
// is sent, because support is timed from that point (R4) and the ceiling should be current.
func (s *supporter) round() {
	buf := make([]byte, 0, maxSupportDatagram)
	for _, n := range s.t.support.Wanted() {
		if s.t.cfg.Positions != nil {
			// Keep a stream open to every node that shares a range, even if it is idle, in order to
			// receive that node's store position (position.go).
			s.t.peer(n)
		}
		addr, ok := s.address(n)
		streams, detours := s.t.routes(n)
		if !ok || !streams && !detours {
			continue
		}
		r, ok := s.t.support.Request(n)
		if !ok {
			continue
		}
		frame := s.begin(buf[:0], kindRequest, n)
		if s.sendTo(n, appendRequest(frame, r), detours, addr) {
			s.t.metrics.supportSent.Add(1)
		}
	}
}

// begin starts a datagram: a frame whose payload begins with the cluster, the receiver and the
// sender's identity.
func (s *supporter) begin(buf []byte, k kind, to ids.NodeID) []byte {
	return appendFields(beginFrame(buf, k, s.t.cfg.Self),
		s.cluster, uint64(to), s.incarnation, s.nonce)
}

// send finishes a datagram and writes it. A failure, such as a full buffer or a downed interface,
// is counted and treated as a loss.
func (s *supporter) send(n ids.NodeID, frame []byte, to netip.AddrPort) bool {
	sealed, err := s.t.cfg.Cipher.seal(n, endFrame(frame, s.t.cfg.Clock.Peek()))
	if err == nil {
		_, err = s.conn.WriteToUDPAddrPort(sealed, to)
	}
	if err != nil {
		s.t.metrics.supportUnsent.Add(1)
	}
	return err == nil
}

// listen handles each datagram fully before it reads the next, so the socket buffer is the only
// queue.
func (s *supporter) listen(ctx context.Context) {
	in, out := make([]byte, maxDatagram), make([]byte, 0, maxSupportDatagram)
	for {
		n, from, err := s.conn.ReadFromUDPAddrPort(in)
		switch {
		case ctx.Err() != nil:
			return
		case err != nil:
			s.t.cfg.Pause(ctx, readPause)
		default:
			data, err := s.t.cfg.Cipher.open(in[:n])
			if err == nil {
				err = s.handle(data, from, out)
			}
			if err != nil {
				s.t.metrics.supportRefused.Add(1)
				s.t.cfg.Logger.Debug("support datagram rejected", "address", from, "error", err)
			}
		}
	}
}

// handle processes one datagram, or returns the reason for rejecting it.
func (s *supporter) handle(data []byte, src netip.AddrPort, out []byte) error {
	env, err := openFrame(data)
	if err != nil {
		return err
	}
	if len(env.payload) < datagramHeaderBytes {
		return fmt.Errorf("%w: datagram payload is too short (%d bytes)", errCorrupt, len(env.payload))
	}
	head, body := env.payload[:datagramHeaderBytes], env.payload[datagramHeaderBytes:]
	switch {
	case field(head, 0) != s.cluster:
		return fmt.Errorf("datagram is from cluster %016x, but this node belongs to %016x", field(head, 0), s.cluster)
	case ids.NodeID(field(head, 1)) != s.t.cfg.Self || env.from == s.t.cfg.Self || env.from == 0:
		return fmt.Errorf("datagram from %v is addressed to n%d, but this node is %v", env.from, field(head, 1), s.t.cfg.Self)
	case !s.known(env.from, field(head, 2), field(head, 3)):
		return s.queueHandshake(env.from, field(head, 2), field(head, 3), bytes.Clone(data), src)
	}
	s.t.detours.countDatagram(env.from)
	// R9f: handle the datagram only after the local clock has passed every timestamp that the
	// sender has served.
	if err := s.t.adopt(env); err != nil {
		return err
	}
	switch env.kind {
	case kindRequest:
		return s.handleRequest(env.from, field(head, 2), body, src, out)
	case kindGrant:
		g, err := decodeGrant(body)
		if err == nil {
			s.t.support.HandleGrant(env.from, g)
		}
		return err
	case kindFullness:
		l, err := decodeFullness(body)
		if err == nil {
			s.t.support.HandleFullness(env.from, l)
		}
		return err
	case kindProbe, kindFragment, kindForward:
		return s.handleDetour(env.kind, env.from, field(head, 2), body)
	}
	return fmt.Errorf("%w: unexpected kind %d in a datagram", errCorrupt, env.kind)
}

func (s *supporter) handleRequest(
	from ids.NodeID, incarnation uint64, body []byte, src netip.AddrPort, out []byte,
) error {
	r, err := decodeRequest(body)
	if err != nil {
		return err
	}
	if uint64(r.Incarnation) != incarnation {
		return fmt.Errorf("%w: request for incarnation %d sent by incarnation %d", errCorrupt, r.Incarnation, incarnation)
	}
	streams, detours := s.t.routes(from)
	if !streams && !detours {
		return nil
	}
	if l := s.t.cfg.Fullness(); l != fullness.Roomy {
		s.sendTo(from, appendFields(s.begin(out, kindFullness, from), uint64(l)), detours, src)
	}
	g, ok := s.t.support.HandleRequest(from, r)
	if !ok {
		return nil
	}
	if s.sendTo(from, appendGrant(s.begin(out, kindGrant, from), g), detours, src) {
		s.t.metrics.supportAnswered.Add(1)
	}
	return nil
}

// known reports whether the peer process with this incarnation and nonce has passed the handshake.
func (s *supporter) known(n ids.NodeID, incarnation, nonce uint64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	p := s.peers[n]
	return p != nil && p.incarnation == incarnation && p.nonce == nonce && incarnation != 0
}

// queueHandshake checks a new peer process in the background, since that may block on the disk, and
// then handles the datagram. It rejects incarnations older than the known one.
//
// It also rejects an incarnation that has not completed a stream handshake: that process may be
// running on an old copy of the peer's disk, and recording it would cause the real peer to be
// rejected. However, the datagram shows that the peer is up, so the stream is redialed immediately.
func (s *supporter) queueHandshake(
	n ids.NodeID, incarnation, nonce uint64, data []byte, src netip.AddrPort,
) error {
	if !s.t.detours.hasHandshake(n, incarnation) {
		s.t.redialNow(n)
		return fmt.Errorf("incarnation %d of %v has not opened a stream yet", incarnation, n)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.peers[n] == nil && len(s.peers) >= maxSupportPeers {
		return fmt.Errorf("cannot track %v: reached the limit of %d peers", n, maxSupportPeers)
	}
	p := s.peer(n)
	switch {
	case incarnation < p.incarnation || incarnation == 0:
		return fmt.Errorf("stale datagram from incarnation %d of %v: the latest known incarnation is %d", incarnation, n, p.incarnation)
	case p.handshaking:
		return fmt.Errorf("the handshake with %v is still in progress", n)
	}
	p.handshaking = submitTask(s.handshakes, func(context.Context) {
		if !s.handshake(n, p, incarnation, nonce) {
			s.t.metrics.supportRefused.Add(1)
		} else if err := s.handle(data, src, make([]byte, 0, maxSupportDatagram)); err != nil {
			s.t.metrics.supportRefused.Add(1)
		}
	})
	return nil
}

// peer returns a node's entry, creating it if necessary. REQUIRES: mu.
func (s *supporter) peer(n ids.NodeID) *supportPeer {
	p := s.peers[n]
	if p == nil {
		p = &supportPeer{}
		s.peers[n] = p
	}
	return p
}

// handshake passes a peer's incarnation and nonce to Config.CheckHello, and reports whether they
// were accepted.
func (s *supporter) handshake(n ids.NodeID, p *supportPeer, incarnation, nonce uint64) bool {
	hello := DatagramHello(s.cluster, n, s.t.cfg.Self, ids.Incarnation(incarnation), nonce)
	err := s.t.cfg.CheckHello(hello)
	if err == nil {
		s.t.supersede(n, incarnation)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	p.handshaking = false
	switch {
	case err == nil:
		p.incarnation, p.nonce, p.lastRejection = incarnation, nonce, ""
	case p.lastRejection != err.Error():
		p.lastRejection = err.Error()
		s.t.cfg.Logger.Warn("refused lease support to a peer", "node", n, "error", err)
	}
	return err == nil
}

// address returns the destination for a node's datagrams, and schedules a lookup if a host name is
// unresolved or stale. It prefers the address that the open stream connected to, because a name may
// resolve to several addresses and not all of them may reach the node.
func (s *supporter) address(n ids.NodeID) (netip.AddrPort, bool) {
	name, ok := s.t.cfg.Resolve(n)
	if !ok {
		return netip.AddrPort{}, false
	}
	stream, found := s.t.streamAddr(n)
	s.mu.Lock()
	defer s.mu.Unlock()
	p := s.peer(n)
	if p.name != name {
		p.name, p.addr, p.due = name, netip.AddrPort{}, false
		if addr, err := netip.ParseAddrPort(name); err == nil {
			p.addr = addr
		} else {
			p.due = true
		}
	}
	look := func(ctx context.Context) { s.lookUp(ctx, p, name) }
	if p.due && submitTask(s.lookups, look) {
		p.due = false
	}
	if _, err := netip.ParseAddrPort(name); err != nil && found {
		return stream, true
	}
	return p.addr, p.addr.IsValid()
}

func (s *supporter) lookUp(ctx context.Context, p *supportPeer, name string) {
	addr, err := resolve(ctx, name)
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case p.name != name:
	case err != nil:
		p.due = !p.addr.IsValid() // retry immediately only if there is no previous address
	default:
		p.addr = addr
	}
}

func resolve(ctx context.Context, name string) (netip.AddrPort, error) {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	host, service, err := net.SplitHostPort(name)
	if err != nil {
		return netip.AddrPort{}, fmt.Errorf("resolve %q: %w", name, err)
	}
	port, err := net.DefaultResolver.LookupPort(ctx, "udp", service)
	if err != nil {
		return netip.AddrPort{}, fmt.Errorf("resolve %q: %w", name, err)
	}
	addrs, err := netdial.Lookup(ctx, host)
	if err != nil {
		return netip.AddrPort{}, fmt.Errorf("resolve %q: %w", name, err)
	}
	best := slices.IndexFunc(addrs, func(a netip.Addr) bool { return a.Unmap().Is4() })
	return netip.AddrPortFrom(addrs[max(best, 0)].Unmap(), uint16(port)), nil
}

// refresh periodically marks host names for a new lookup, because a node may have moved.
func (s *supporter) refresh(ctx context.Context) {
	for ctx.Err() == nil {
		s.t.cfg.Pause(ctx, addressTTL)
		s.mu.Lock()
		for _, p := range s.peers { // order does not matter
			_, err := netip.ParseAddrPort(p.name)
			p.due = p.due || p.name != "" && err != nil
		}
		s.mu.Unlock()
	}
}

// submitTask queues blocking work for a worker. It returns false if the queue is full.
func submitTask(to chan func(context.Context), f func(context.Context)) bool {
	select {
	case to <- f:
		return true
	default:
		return false
	}
}

func runTasks(ctx context.Context, errands chan func(context.Context)) {
	for {
		select {
		case <-ctx.Done():
			return
		case f := <-errands:
			f(ctx)
		}
	}
}

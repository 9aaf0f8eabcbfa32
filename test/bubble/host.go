package bubble

import (
	"context"
	"net"
	"net/netip"
	"os"
	"syscall"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
)

// Host is one process's access to the network.
type Host struct {
	w    *World
	net  *network
	ip   netip.Addr
	dead bool // the process was killed, so nothing that it still does has an effect

	// These implement Process.AbortAfter.
	sendsLeft int
	lastSend  time.Time
	abort     func()
}

func (w *World) host(ip netip.Addr) *Host { return &Host{w: w, net: w.net, ip: ip} }

// Sibling returns another process at the same address. It shares the cuts, but no connections.
func (h *Host) Sibling() *Host { return h.w.host(h.ip) }

func (h *Host) addresses() []netip.Addr { return []netip.Addr{h.ip} }

// IP returns the host's address.
func (h *Host) IP() string { return h.ip.String() }

// Disconnect breaks the host's connections, as a restart of a load balancer would.
func (h *Host) Disconnect() {
	h.net.mu.Lock()
	defer h.net.mu.Unlock()
	for c := range h.net.conns {
		if c.host == h {
			c.closeLocked()
		}
	}
}

func (h *Host) kill() {
	h.net.mu.Lock()
	h.dead = true
	h.net.mu.Unlock()
	h.Disconnect()
}

// countSend counts a write. Those of one instant count as one.
func (h *Host) countSend(delay time.Duration) {
	if now := time.Now(); h.sendsLeft > 0 && now.After(h.lastSend) {
		h.lastSend = now
		if h.sendsLeft--; h.sendsLeft == 0 {
			time.AfterFunc(delay*3/2, h.abort)
		}
	}
}

func (h *Host) reaches(ip netip.Addr) bool {
	h.net.mu.Lock()
	defer h.net.mu.Unlock()
	return !h.dead && !h.net.cut[link{h.ip, ip}]
}

// Dial connects to host:port. It has the signature of a gRPC dialer.
func (h *Host) Dial(ctx context.Context, addr string) (net.Conn, error) {
	for pause := h.handshake(addr); ; pause = time.Second { // as TCP repeats a lost SYN
		if err := ctxtime.Sleep(ctx, pause); err != nil {
			return nil, &net.OpError{Op: "dial", Net: "tcp", Err: err}
		}
		switch c, lost := h.connect(addr); {
		case c != nil:
			return c, nil
		case !lost:
			refused := os.NewSyscallError("connect", syscall.ECONNREFUSED)
			return nil, &net.OpError{Op: "dial", Net: "tcp", Err: refused}
		}
	}
}

// handshake returns how long a dial takes. For Name, that is the round trip to its first node.
func (h *Host) handshake(addr string) time.Duration {
	h.net.mu.Lock()
	defer h.net.mu.Unlock()
	host, _, _ := net.SplitHostPort(addr)
	to, _ := netip.ParseAddr(host)
	if host == Name && len(h.net.named) > 0 {
		to = h.net.named[0]
	}
	return 2 * h.net.delay(h.ip, to)
}

// awaitStorage takes the round trip to the buckets, if World.Separate has set one.
func (h *Host) awaitStorage(ctx context.Context) error {
	h.net.mu.Lock()
	delay := h.net.delays[link{h.ip, h.w.Storage.ip}]
	h.net.mu.Unlock()
	if delay == 0 {
		return nil
	}
	return ctxtime.Sleep(ctx, 2*delay)
}

// connect tries each address of a host once. It reports whether an attempt met a cut link.
func (h *Host) connect(addr string) (_ *conn, lost bool) {
	n := h.net
	n.mu.Lock()
	defer n.mu.Unlock()
	n.dials++
	candidates := []string{addr}
	if host, port, _ := net.SplitHostPort(addr); host == Name {
		candidates = nil
		for i := range n.named {
			candidates = append(candidates, n.named[(n.dials+i)%len(n.named)].String()+":"+port)
		}
	}
	for _, candidate := range candidates {
		to, _ := netip.ParseAddrPort(candidate) // nothing listens on an invalid address
		switch l := n.listeners[to]; {
		case n.cut[link{h.ip, to.Addr()}]:
			lost = true
		case l != nil && !h.dead && !l.host.dead && len(l.queue) < backlog:
			near, far := h.newConn(uint16(n.dials)|1<<15), l.host.newConn(to.Port())
			near.peer, far.peer = far, near
			l.queue <- far
			return near, false
		}
	}
	return nil, lost
}

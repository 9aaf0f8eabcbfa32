package bubble

import (
	"bytes"
	"net"
	"net/netip"
	"time"

	"github.com/flotilla-kv/flotilla/rpc"
)

type datagram struct {
	data []byte
	from netip.AddrPort
}

type socket struct {
	host  *Host
	addr  netip.AddrPort
	queue chan datagram
}

// listenUDP implements server.Machine.ListenUDP.
func (h *Host) listenUDP(addr *net.UDPAddr) (rpc.DatagramConn, error) {
	h.net.mu.Lock()
	defer h.net.mu.Unlock()
	s := &socket{h, netip.AddrPortFrom(h.ip, uint16(addr.Port)), make(chan datagram, backlog)}
	h.net.sockets[s.addr] = s
	return s, nil
}

func (s *socket) LocalAddr() net.Addr { return net.UDPAddrFromAddrPort(s.addr) }

func (s *socket) Close() error {
	n := s.host.net
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.sockets[s.addr] == s {
		delete(n.sockets, s.addr)
		close(s.queue)
	}
	return nil
}

func (s *socket) ReadFromUDPAddrPort(p []byte) (int, netip.AddrPort, error) {
	d, open := <-s.queue
	if !open {
		return 0, netip.AddrPort{}, net.ErrClosed
	}
	return copy(p, d.data), d.from, nil
}

func (s *socket) WriteToUDPAddrPort(p []byte, to netip.AddrPort) (int, error) {
	n := s.host.net
	n.mu.Lock()
	defer n.mu.Unlock()
	peer := n.sockets[netip.AddrPortFrom(to.Addr().Unmap(), to.Port())]
	if peer != nil && !s.host.dead && !peer.host.dead && !n.cut[link{s.host.ip, peer.host.ip}] {
		d := datagram{bytes.Clone(p), s.addr}
		time.AfterFunc(n.delay(s.host.ip, peer.host.ip), func() { peer.receive(d) })
	}
	return len(p), nil
}

func (s *socket) receive(d datagram) {
	n := s.host.net
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.sockets[s.addr] == s && len(s.queue) < backlog {
		s.queue <- d
	}
}

package bubble

import (
	"bytes"
	"io"
	"net"
	"net/netip"
	"os"
	"sync"
	"syscall"
	"time"
)

// backlog limits the connections or datagrams that wait at a port. More are refused or dropped.
const backlog = 256

type listener struct {
	host   *Host
	addr   netip.AddrPort
	queue  chan *conn
	closed chan struct{}
	once   sync.Once
}

// Listen is like net.Listen. The address must be the host's, with a port other than 0.
func (h *Host) Listen(_, address string) (net.Listener, error) {
	h.net.mu.Lock()
	defer h.net.mu.Unlock()
	addr, err := netip.ParseAddrPort(address)
	switch {
	case err != nil || addr.Addr() != h.ip || addr.Port() == 0:
		return nil, syscall.EADDRNOTAVAIL
	case h.net.listeners[addr] != nil:
		return nil, syscall.EADDRINUSE
	}
	h.net.listeners[addr] = &listener{
		host: h, addr: addr, queue: make(chan *conn, backlog), closed: make(chan struct{}),
	}
	return h.net.listeners[addr], nil
}

// duplicate implements server.Machine.Duplicate.
func duplicate(ln net.Listener) (net.Listener, error) {
	l := ln.(*listener)
	return &listener{host: l.host, addr: l.addr, queue: l.queue, closed: make(chan struct{})}, nil
}

func (l *listener) Addr() net.Addr { return net.TCPAddrFromAddrPort(l.addr) }

func (l *listener) Accept() (net.Conn, error) {
	select {
	case c := <-l.queue:
		return c, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

func (l *listener) Close() error {
	l.once.Do(func() { close(l.closed) })
	n := l.host.net
	n.mu.Lock()
	defer n.mu.Unlock()
	for n.listeners[l.addr] == l {
		select {
		case c := <-l.queue:
			c.closeLocked()
		default:
			delete(n.listeners, l.addr)
		}
	}
	return nil
}

// segment is the data of one write, or nil for the end of the stream.
type segment struct {
	data    []byte
	arrives time.Time
}

// conn is one end of a connection. Writes never block, because TLS holds a mutex during them. Only
// the flow control of HTTP/2 limits the unread data.
type conn struct {
	host     *Host
	addr     netip.AddrPort
	peer     *conn
	changed  *sync.Cond
	unread   []segment
	deadline time.Time
	closed   bool
}

func (h *Host) newConn(port uint16) *conn {
	c := &conn{host: h, addr: netip.AddrPortFrom(h.ip, port), changed: sync.NewCond(&h.net.mu)}
	h.net.conns[c] = true
	return c
}

func (c *conn) LocalAddr() net.Addr              { return net.TCPAddrFromAddrPort(c.addr) }
func (c *conn) RemoteAddr() net.Addr             { return c.peer.LocalAddr() }
func (c *conn) SetDeadline(t time.Time) error    { return c.SetReadDeadline(t) }
func (c *conn) SetWriteDeadline(time.Time) error { return nil }

func (c *conn) SetReadDeadline(t time.Time) error {
	c.changed.L.Lock()
	defer c.changed.L.Unlock()
	if c.deadline = t; !t.IsZero() {
		c.wakeAt(t)
	}
	return nil
}

// wakeAt needs no lock for a later time, which comes only once the reader is waiting.
func (c *conn) wakeAt(t time.Time) { time.AfterFunc(time.Until(t), c.changed.Broadcast) }

func (c *conn) Read(p []byte) (int, error) {
	c.changed.L.Lock()
	defer c.changed.L.Unlock()
	for ; ; c.changed.Wait() {
		switch now := time.Now(); {
		case c.closed:
			return 0, net.ErrClosed
		case !c.deadline.IsZero() && !now.Before(c.deadline):
			return 0, os.ErrDeadlineExceeded
		case len(c.unread) == 0 || now.Before(c.unread[0].arrives):
		case c.host.net.cut[link{c.peer.host.ip, c.host.ip}]:
		case c.unread[0].data == nil:
			return 0, io.EOF
		default:
			first := &c.unread[0]
			n := copy(p, first.data)
			if first.data = first.data[n:]; len(first.data) == 0 {
				c.unread = c.unread[1:]
			}
			return n, nil
		}
	}
}

func (c *conn) Write(p []byte) (int, error) {
	c.changed.L.Lock()
	defer c.changed.L.Unlock()
	if c.closed {
		return 0, net.ErrClosed
	}
	if len(p) > 0 {
		c.host.countSend(c.delay())
		c.send(bytes.Clone(p))
	}
	return len(p), nil
}

func (c *conn) delay() time.Duration { return c.host.net.delay(c.host.ip, c.peer.host.ip) }

func (c *conn) send(data []byte) {
	arrives := time.Now().Add(c.delay())
	c.peer.unread = append(c.peer.unread, segment{data, arrives})
	c.peer.wakeAt(arrives)
}

func (c *conn) Close() error {
	c.changed.L.Lock()
	defer c.changed.L.Unlock()
	c.closeLocked()
	return nil
}

func (c *conn) closeLocked() {
	if !c.closed {
		c.closed = true
		delete(c.host.net.conns, c)
		c.changed.Broadcast()
		c.send(nil)
	}
}

package membudget

import (
	"context"
	"net"
	"slices"
	"sync/atomic"

	"google.golang.org/grpc/peer"
)

// maxWrite is the most that a socket writes at once, so that a large response shows progress.
const maxWrite = 128 << 10

// Conn is the account of a client's connection.
type Conn struct {
	budget *Budget
	socket net.Conn     // nil if the connection is not from Listen
	moved  atomic.Int64 // bytes that the socket has read and written
	user   atomic.Pointer[string]

	// Guarded by Budget.mu.
	running  [stages][classes]int
	progress progress
	shared   bool
	closed   bool
	// watched has the claims that have begun a transfer. The value is true if the transport owns
	// the claim, and may never release it once the connection is closed.
	watched map[*Claim]bool
}

// Listen gives each connection of ln an account.
func (b *Budget) Listen(ln net.Listener) net.Listener { return listener{ln, b} }

type listener struct {
	net.Listener
	budget *Budget
}

func (l listener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &socket{c, localAddr{c.LocalAddr(), &Conn{budget: l.budget, socket: c}}}, nil
}

type socket struct {
	net.Conn
	local localAddr
}

// localAddr carries the account, because gRPC and HTTP pass the local address to their handlers.
type localAddr struct {
	net.Addr
	conn *Conn
}

func (s *socket) LocalAddr() net.Addr { return &s.local }

func (s *socket) Read(b []byte) (int, error) {
	n, err := s.Conn.Read(b)
	s.local.conn.moved.Add(int64(n))
	return n, err
}

// Write counts what the kernel accepts. That follows what the client reads, because package
// connlimit limits the unsent bytes of a socket.
func (s *socket) Write(b []byte) (written int, _ error) {
	for part := range slices.Chunk(b, maxWrite) {
		n, err := s.Conn.Write(part)
		s.local.conn.moved.Add(int64(n))
		if written += n; err != nil {
			return written, err
		}
	}
	return written, nil
}

func (s *socket) Close() error {
	c := s.local.conn
	c.budget.mu.Lock()
	c.closed = true
	for claim, ofTransport := range c.watched {
		if ofTransport {
			claim.release()
		}
	}
	c.budget.grant()
	c.budget.mu.Unlock()
	return s.Conn.Close()
}

// ConnAt returns the account of the connection with a local address, or else a new one.
func (b *Budget) ConnAt(local net.Addr) *Conn {
	switch a := local.(type) {
	case *localAddr:
		return a.conn
	case interface{ Unwrap() net.Addr }:
		return b.ConnAt(a.Unwrap())
	}
	return &Conn{budget: b}
}

// ConnOf is like ConnAt, for the context of a gRPC call.
func (b *Budget) ConnOf(ctx context.Context) *Conn {
	if p, ok := peer.FromContext(ctx); ok {
		return b.ConnAt(p.LocalAddr)
	}
	return b.ConnAt(nil)
}

// Budget returns the budget that the account belongs to.
func (c *Conn) Budget() *Budget { return c.budget }

// SetUser names the user of the connection's later claims.
func (c *Conn) SetUser(name string) {
	if c.User() != name {
		c.user.Store(new(name))
	}
}

// User returns the name from SetUser, or "".
func (c *Conn) User() string {
	if name := c.user.Load(); name != nil {
		return *name
	}
	return ""
}

// SetShared lifts the limit per connection, for a node that forwards the calls of many clients.
func (c *Conn) SetShared() {
	c.budget.mu.Lock()
	defer c.budget.mu.Unlock()
	c.shared = true
}

// BeginTransfer records that the claim's owner waits for the client to send or accept data.
func (c *Claim) BeginTransfer() {
	c.transferring.Store(max(int64(c.conn.budget.now()), 1))
	if !c.watched.Load() {
		c.watch(false)
	}
}

// EndTransfer records the end of that wait.
func (c *Claim) EndTransfer() { c.transferring.Store(0) }

func (c *Claim) watch(ofTransport bool) {
	conn, b := c.conn, c.conn.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	if c.released || ofTransport && conn.closed {
		c.release()
		b.grant()
		return
	}
	if conn.watched == nil {
		conn.watched = map[*Claim]bool{}
	}
	c.watched.Store(true)
	conn.watched[c] = ofTransport
	b.holders[conn] = struct{}{}
}

func (c *Conn) unwatch(claim *Claim) {
	delete(c.watched, claim)
	if len(c.watched) == 0 {
		delete(c.budget.holders, c)
		c.progress.sweeps = 0
	}
}

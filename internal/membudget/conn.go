package membudget

import (
	"context"
	"net"
	"time"

	"google.golang.org/grpc/peer"
)

const (
	// A transfer has stalled after stallTimeout, plus the time for its bytes at minTransferRate.
	stallTimeout    = 5 * time.Second
	minTransferRate = 1 << 20 // bytes per second
	sweepEvery      = time.Second
)

// Conn is the account of a client's connection.
type Conn struct {
	budget *Budget
	socket net.Conn // nil if the connection is not from Listen

	// Guarded by Budget.mu.
	running [stages]int
	shared  bool
	closed  bool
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

// SetShared lifts the limit per connection, for a node that forwards the calls of many clients.
func (c *Conn) SetShared() {
	c.budget.mu.Lock()
	defer c.budget.mu.Unlock()
	c.shared = true
}

// TransferTimeout returns the time after which a transfer of n bytes counts as stalled.
func TransferTimeout(n int) time.Duration { return stallTimeout + timeFor(n, minTransferRate) }

// BeginTransfer records that the claim's owner waits for the client to send or accept n bytes.
func (c *Claim) BeginTransfer(n int) {
	c.due.Store(int64(c.conn.budget.now() + TransferTimeout(n)))
	if !c.watched.Load() {
		c.watch(false)
	}
}

// EndTransfer records the end of that wait.
func (c *Claim) EndTransfer() { c.due.Store(0) }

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
	}
}

// stalled reports whether the connection holds memory that is worth having, and a transfer is
// overdue. A paused client with little to read therefore keeps its watches.
func (c *Conn) stalled(now time.Duration) bool {
	if c.socket == nil || c.closed || c.running[Call]+c.running[Reply]+c.running[Native] <= Small {
		return false
	}
	for claim := range c.watched {
		if due := time.Duration(claim.due.Load()); due != 0 && due < now {
			return true
		}
	}
	return false
}

// evictStalled ends the stalled connections. It is called only while others lack memory. A stream
// cannot be ended alone, because gRPC queues its status behind its data.
func (b *Budget) evictStalled() {
	b.mu.Lock()
	defer b.mu.Unlock()
	now := b.now()
	if now-b.swept < sweepEvery {
		return
	}
	b.swept = now
	for c := range b.holders {
		if c.stalled(now) {
			// This fails all reads and writes, after which the server closes the connection. Close
			// would wait for them, and the caller may be a Raft worker.
			_ = c.socket.SetDeadline(b.began)
			b.stats.Evicted++
		}
	}
}

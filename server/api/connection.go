package api

import (
	"net"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/server/kvservice"
)

const (
	// smallMessage is the size up to which a message is not counted. The limits on calls bound the
	// memory for those.
	smallMessage = 4 << 10
	// maxConnectionBytes limits the requests and unsent responses of one connection, so that it
	// cannot take all of Config.Bytes. A single message may exceed it.
	maxConnectionBytes = 32 << 20
	// stallTimeout is how long a caller may take to send or accept a large message. Its connection
	// is then closed.
	stallTimeout = time.Minute
)

// connection is the state of a caller's connection.
type connection struct {
	s    *Server
	conn net.Conn

	mu        sync.Mutex
	bytes     int
	closed    bool
	anonymous *kvservice.Gate // nil until first needed
}

// connect implements muxport.Port.Connect.
func (s *Server) connect(conn net.Conn) (state any, closed func()) {
	c := &connection{s: s, conn: conn}
	return c, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.closed = true
		s.bytes.Add(-int64(c.bytes))
		if c.anonymous != nil {
			c.anonymous.Close()
		}
	}
}

// gate returns a user's gate. As on the native protocol, each anonymous connection has its own.
func (c *connection) gate(user string) *kvservice.Gate {
	if user != "" {
		return c.s.userGate(user)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.anonymous == nil {
		c.anonymous = c.s.cfg.OpenGate("")
	}
	return c.anonymous
}

// acquire counts a message of n bytes, and returns what to release. Unless force is set, it refuses
// a message that exceeds a limit.
func (c *connection) acquire(n int, force bool) (int, error) {
	if n <= smallMessage {
		return 0, nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	switch all := c.s.bytes.Load(); {
	case c.closed:
		return 0, nil
	case force:
	case c.bytes > 0 && c.bytes+n > maxConnectionBytes:
		return 0, errorf(apipb.Code_OVERLOADED, "the connection has %d MiB of requests and unread responses: read the responses, or send fewer large calls at a time", c.bytes>>20)
	case all > 0 && all+int64(n) > c.s.cfg.Bytes:
		return 0, errorf(apipb.Code_OVERLOADED, "the node has no memory left for large messages: send the call again later")
	}
	c.bytes += n
	c.s.bytes.Add(int64(n))
	return n, nil
}

func (c *connection) release(n int) {
	if n == 0 {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.closed {
		c.bytes -= n
		c.s.bytes.Add(-int64(n))
	}
}

// holdRequest counts a request until its call ends.
func (c *call) holdRequest(n int) error {
	if n > maxRequestBytes {
		return errRequestTooLarge()
	}
	held, err := c.conn.acquire(n, false)
	c.held += held
	return err
}

func errRequestTooLarge() error {
	return tooLargef("the request exceeds the limit of %d MiB: split it", maxRequestBytes>>20)
}

func errTooManyElements() error {
	return tooLargef("the request has more than %d keys, spans and writes: split it", maxElements)
}

// holdResponse counts a response until sent is called. Only the response to a read may be refused:
// the others are small, or come from a watch, which has one at a time.
func (c *call) holdResponse(n int) (sent func(), err error) {
	conn := c.conn
	if n, err = conn.acquire(n, c.send != nil); n == 0 {
		return nil, err
	}
	stalled := time.AfterFunc(stallTimeout, func() { _ = conn.conn.Close() })
	return func() {
		stalled.Stop()
		conn.release(n)
	}, nil
}

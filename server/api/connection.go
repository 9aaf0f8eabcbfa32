package api

import (
	"net"
	"sync"

	"github.com/flotilla-kv/flotilla/internal/membudget"
	"github.com/flotilla-kv/flotilla/server/kvservice"
)

// connection is the state of a caller's connection.
type connection struct {
	s      *Server
	memory *membudget.Conn

	mu        sync.Mutex
	anonymous *kvservice.Gate // nil until first needed
}

// connect implements muxport.Port.Connect.
func (s *Server) connect(conn net.Conn) (state any, closed func()) {
	c := &connection{s: s, memory: s.cfg.Memory.ConnAt(conn.LocalAddr())}
	return c, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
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

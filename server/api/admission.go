package api

import (
	"net"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server/admission"
	"github.com/flotilla-kv/flotilla/server/kvservice"
	"github.com/flotilla-kv/flotilla/server/membudget"
)

// connection is the state of a caller's connection.
type connection struct {
	memory    *membudget.Conn
	anonymous admission.Caller // for calls without a user
	// paged is set if the last first page with a limit has collected clocks; see call.firstPage.
	paged atomic.Bool
}

// connect implements muxport.Port.Connect.
func (s *Server) connect(conn net.Conn) (state any, closed func()) {
	c := &connection{memory: s.cfg.Memory.ConnAt(conn.LocalAddr()), anonymous: s.cfg.Port.Connect("")}
	return c, func() { s.cfg.Port.Scheduler.Leave(c.anonymous.Tenant()) }
}

// charged returns who is charged for an authenticated call.
func (c *call) charged() admission.Caller {
	if user := c.caller.Name(); user != "" {
		return admission.Caller{User: user}
	}
	return c.conn.anonymous
}

// enter waits until a call that stands for n > 0 requests may start, or refuses it.
func (c *call) enter(n int) error {
	if port := c.s.cfg.Port; !c.withinRate(n) {
		return refusalError(kvservice.RateRefusal(port))
	}
	return c.awaitShare(n)
}

// tryEnter is enter for one request that need not wait. If it fails, call enter.
func (c *call) tryEnter() bool {
	// A refused call must not use the fair share.
	return c.withinRate(0) && c.s.cfg.Port.Scheduler.Take(c.charged().Tenant(), 1) == 1 &&
		c.withinRate(1)
}

func (c *call) withinRate(n int) bool {
	if c.s.cfg.Port.Rate == 0 { // saves reading the clock
		return true
	}
	_, ok := c.s.cfg.Port.Reserve(c.charged(), time.Now(), n, 0)
	return ok
}

func (c *call) awaitShare(n int) error {
	port, tenant := c.s.cfg.Port, c.charged().Tenant()
	if port.AwaitShare(c.ctx, tenant, n-port.Scheduler.Take(tenant, n)) != nil {
		return refusalError(&kv.Response{Code: kv.CodeOverloaded, Message: "the node is busy, and the call did not get its turn before the deadline"})
	}
	return nil
}

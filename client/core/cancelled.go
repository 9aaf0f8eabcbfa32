package core

import "time"

// cancelledRequests tracks requests in flight whose callers have given up. The node still has to
// process them, so they keep their window slots. Otherwise a client with short deadlines would send
// ever more requests to a node that is already behind.
type cancelledRequests struct {
	alarm // fires when the oldest slot expires
	byID  map[uint64]cancelledRequest
	order []uint64 // sorted by expiry; answered requests are missing from byID
}

type cancelledRequest struct {
	link  *link
	at    time.Duration // when it was sent
	until time.Duration // when the slot is freed if no response arrives
	bytes int

	reserves bool // true for a reservation request
	// late is set if the caller has given up. Otherwise the response is merely not needed, as after
	// a scan has read too far ahead, and says nothing about the node's load.
	late bool
}

// disown stops waiting for an attempt, but keeps its window slot occupied until the node responds
// or the slot expires.
func (c *Core) disown(a *attempt, late bool) {
	if !a.counted || a.ping {
		c.freeSlot(a)
		return
	}
	a.counted = false
	u := &c.cancelled
	if u.byID == nil {
		u.byID = make(map[uint64]cancelledRequest)
	}
	until := c.now + c.cfg.AttemptTimeout
	u.byID[a.id] = cancelledRequest{
		link: a.link, at: a.at, until: until, bytes: a.bytes, reserves: a.reserves, late: late,
	}
	u.order = append(u.order, a.id)
	if u.index == notArmed {
		c.timers.arm(&u.alarm, until)
	}
}

// answered handles the response to a cancelled request: it frees the request's window slot and
// tells the window if the response is late.
func (u *cancelledRequests) answered(c *Core, id uint64) {
	if r, ok := u.byID[id]; ok {
		if !r.reserves && r.late {
			r.link.window.pace(c.now, r.at, true)
		}
		u.remove(c, id)
	}
}

func (u *cancelledRequests) remove(c *Core, id uint64) {
	if r, ok := u.byID[id]; ok {
		delete(u.byID, id)
		c.vacate(r.link, r.bytes, r.reserves)
	}
}

// lost frees the slots of all cancelled requests to a node.
func (u *cancelledRequests) lost(c *Core, k *link) {
	for _, id := range u.order {
		if u.byID[id].link == k {
			u.remove(c, id)
		}
	}
}

// expire frees the slots that have timed out.
func (u *cancelledRequests) expire(c *Core) {
	for len(u.order) > 0 {
		r, waits := u.byID[u.order[0]]
		if waits && r.until > c.now {
			c.timers.arm(&u.alarm, r.until)
			return
		}
		u.remove(c, u.order[0])
		u.order = u.order[1:]
	}
	u.order = nil
}

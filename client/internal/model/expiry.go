package model

import (
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// expire deletes a range's keys that have expired by its clock, except for locked ones. It runs
// before each request, so writes and comparisons never find an expired value.
func (c *Cluster) expire(rg *Range) {
	at := rg.Clock + 1
	var expired []string
	c.index.expiring.Scan(func(e expiry) bool {
		due := kv.Expired(e.at, at)
		if due && c.Holder([]byte(e.key)) == rg && c.locks[e.key] == nil {
			expired = append(expired, e.key)
		}
		return due
	})
	for _, k := range expired {
		rg.Clock = at
		c.store(k, Version{At: at, Deleted: true})
	}
}

// SkipTo moves all clocks forward to a time, and deletes the keys that have expired by then.
// Watches report the new time without waiting for a poll.
func (c *Cluster) SkipTo(now hlc.Timestamp) {
	c.skippedTo = now
	for _, rg := range c.Ranges {
		rg.Clock = max(rg.Clock, now)
	}
	c.Expire()
}

// Expire deletes the expired keys of all ranges that have a leader.
func (c *Cluster) Expire() {
	for _, rg := range c.Ranges {
		if rg.Leader != 0 {
			c.expire(rg)
		}
	}
}

// MayExpire reports whether any key has an expiry.
func (c *Cluster) MayExpire() bool { return c.index.expiring.Len() > 0 }

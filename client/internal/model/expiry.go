package model

import (
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// store adds the newest version of a key.
func (c *Cluster) store(key string, v Version) {
	c.Keys[key] = append(c.Keys[key], v)
	if v.Expiry != 0 {
		c.expiring[key] = struct{}{}
	}
}

// expire deletes a range's keys that have expired by its clock, except for locked ones. It runs
// before each request, so writes and comparisons never find an expired value.
func (c *Cluster) expire(rg *Range) {
	at := rg.Clock + 1
	for k := range c.expiring {
		switch v, _ := c.at([]byte(k), hlc.MaxTimestamp); {
		case v.Expiry == 0:
			delete(c.expiring, k)
		case kv.Expired(v.Expiry, at) && c.Holder([]byte(k)) == rg && c.locks[k] == nil:
			rg.Clock = at
			c.store(k, Version{At: at, Deleted: true})
			delete(c.expiring, k)
		}
	}
}

// Expire deletes the expired keys of all ranges that have a leader.
func (c *Cluster) Expire() {
	for _, rg := range c.Ranges {
		if rg.Leader != 0 {
			c.expire(rg)
		}
	}
}

// MayExpire reports whether any key may have an expiry.
func (c *Cluster) MayExpire() bool { return len(c.expiring) > 0 }

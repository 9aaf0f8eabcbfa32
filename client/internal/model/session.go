package model

import (
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// keepAlive handles a keep-alive request by reporting whether the session exists. The model does
// not expire sessions; that is up to the caller.
func (c *Cluster) keepAlive(r *kv.Request, out *kv.Response) {
	if _, out.Found = c.at(r.Key, hlc.MaxTimestamp); !out.Found {
		out.Code = kv.CodeNotFound
		return
	}
	if c.KeptAlive != nil {
		c.KeptAlive(r)
	}
}

// EndSession atomically deletes a session and its attached keys. If a transaction has locked one of
// them, it does nothing and returns false.
func (c *Cluster) EndSession(id uint64) bool {
	ends := make(map[string]bool) // the keys to delete
	for k := range c.keysAt(hlc.MaxTimestamp, kv.SessionKey(id), kv.SessionEnd(id), false) {
		of, attached, ok := kv.CutSessionKey([]byte(k))
		row, exists := c.at([]byte(k), hlc.MaxTimestamp)
		if !ok || of != id || !exists {
			continue
		}
		ends[k] = true
		if v, found := c.at(attached, hlc.MaxTimestamp); found && v.At == row.At {
			ends[string(attached)] = true
		}
	}
	var at hlc.Timestamp
	for k := range ends {
		if c.locks[k] != nil {
			return false
		}
		at = max(at, c.Holder([]byte(k)).Clock+1)
	}
	for k := range ends {
		c.Holder([]byte(k)).Clock = at
		v, _ := c.at([]byte(k), hlc.MaxTimestamp)
		c.store(k, Version{At: at, Deleted: true, Marks: v.Marks & rows.MarkLock})
	}
	return true
}

package model

import (
	"slices"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// refuseLockKeys reports whether a write must spare a key of a lock, and fills in the response.
func (c *Cluster) refuseLockKeys(ops []kv.Op, out *kv.Response) bool {
	at := slices.IndexFunc(ops, func(o kv.Op) bool {
		v, found := c.at(o.Key, hlc.MaxTimestamp)
		return o.SparesLock && found && v.Marks.OfLock()
	})
	if at >= 0 {
		out.Code, out.Message, out.Operation = kv.CodeInvalid, kv.SparedLockMessage, uint32(at+1)
	}
	return at >= 0
}

// isFreeLock reports whether a key is the ticket key of a lock that lies below end, and has no
// holder.
func (c *Cluster) isFreeLock(key string, end []byte) bool {
	if !kv.IsTicketKey([]byte(key)) || key+"0" > string(end) {
		return false
	}
	for k := range c.keysAt(hlc.MaxTimestamp, []byte(key+"/"), []byte(key+"0"), false) {
		if _, found := c.at([]byte(k), hlc.MaxTimestamp); found && kv.IsWaiterKey([]byte(k)) {
			return false
		}
	}
	return true
}

package core

import (
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Read-only transactions.
//
// A read-only transaction is strictly serializable if its snapshot was the current state at one
// moment during the call. Its first read saves the nodes' stamps, and shows such a moment, which is
// between the saving and its response. That holds for
//
//   - the key of a get,
//   - the whole range, if its leader took the snapshot from its clock while it had no locks
//     (kv.ExactIn, Core.ExactSpan),
//   - the keys and spans of a quiet round (snapshot.go).
//
// Every later read carries the same stamps. If it is quiet, its keys have not changed from before
// that moment until after it. If one is not, the commit refreshes all reads, which shows a later
// moment instead.

// ExactSpan returns the span in which reads at the snapshot of a get or scan need no validation.
// count is the response's Count.
func (c *Core) ExactSpan(r *kv.Request, count uint32) (span kv.Check, ok bool) {
	l := subrequest{req: *r}
	e := c.cache.find(l.routeKey(), l.reverse())
	if e == nil || count == 0 {
		return span, false
	}
	// The generation of a key's range only increases, so the key and generation together determine
	// the range's bounds.
	if count != kv.ExactIn(ids.Generation(e.generation)) {
		e.suspect = true
		return span, false
	}
	return kv.Check{Key: e.start, End: e.end()}, true
}

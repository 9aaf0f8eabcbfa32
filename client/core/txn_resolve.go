package core

import (
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/invariant"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Abandoned describes a transaction whose client a node considers dead.
type Abandoned struct {
	Identity kv.Identity
	Anchor   []byte
	// Key is one of the transaction's locked keys, and is set if the outcome is unknown. If Key is
	// nil, the transaction committed at At, and Others has one key from each range that may still
	// hold its locks.
	Key    []byte
	At     hlc.Timestamp
	Others [][]byte
	// Awaits, if set, is called with each range that is needed for the outcome and does not
	// respond. It does not block, and is safe for concurrent use.
	Awaits func(ids.RangeID)
}

// ResolveAbandoned completes the two-phase commit of an abandoned transaction. It is best effort:
// nodes call it again while locks or the commit record remain.
func (c *Core) ResolveAbandoned(now time.Duration, a *Abandoned) {
	c.now = now
	if a.Key == nil {
		c.resolveCommitted(a.Identity, append([][]byte{a.Anchor}, a.Others...), a.At)
	} else {
		c.resolveLock(a)
	}
	c.finish(now)
}

// resolveCommitted resolves the locks that a commit record lists, and only then deletes the record.
// keys begins with the anchor.
func (c *Core) resolveCommitted(id kv.Identity, keys [][]byte, at hlc.Timestamp) {
	left, failed := 1, false
	done := func(ok bool) {
		failed = failed || !ok // nodes resolve any remaining locks
		left--
		if left > 0 {
			return
		}
		if !failed {
			c.resolveAt(keys[0], id, kv.FlagCommit|kv.FlagDone, at, func(bool) {})
		}
	}
	for _, key := range keys[1:] {
		left++
		c.resolveAt(key, id, kv.FlagCommit, at, done)
	}
	done(true)
}

// resolveLock gets the outcome from the anchor range, which aborts the transaction if it is
// undecided and not staged, and applies that outcome to the lock.
func (c *Core) resolveLock(a *Abandoned) {
	query := decideRequest(a.Identity, [][]byte{a.Anchor}, 0, 0)
	c.queryFor(a, a.Anchor, query, func(r *kv.Response) {
		switch {
		case r.Code == kv.CodeLocked && r.IsStaged():
			c.recoverStaged(a, r)
		case r.Code != kv.CodeOK:
		case r.Found:
			c.resolveAt(a.Key, a.Identity, kv.FlagCommit, r.Timestamp, func(bool) {})
		default:
			c.resolveAt(a.Key, a.Identity, 0, 0, func(bool) {})
		}
	})
}

// conclude proposes an outcome to the anchor range in the background, and applies the outcome that
// the range has recorded to all locks.
func (c *Core) conclude(id kv.Identity, keys [][]byte, flags uint8, at hlc.Timestamp) {
	commits := flags&kv.FlagCommit != 0
	c.background(decideRequest(id, keys, flags, at), func(r *kv.Response) {
		switch {
		case r.Code != kv.CodeOK:
		case r.Found && (commits || canary.On(canary.TxnResolvesListed)):
			if invariant.Enabled && !commits {
				invariant.Failf("transaction %v: deleting a record that may list other locks", id)
			}
			c.resolveCommitted(id, keys, r.Timestamp)
		case r.Found:
			// Someone else's record may list more keys, so its leader must delete it.
			for _, key := range keys {
				c.resolveAt(key, id, kv.FlagCommit, r.Timestamp, func(bool) {})
			}
		default:
			for _, key := range keys {
				c.resolveAt(key, id, 0, 0, func(bool) {})
			}
		}
	})
}

// decideRequest returns a request for a record. keys has the anchor, and then one key of each other
// lock request.
func decideRequest(id kv.Identity, keys [][]byte, flags uint8, at hlc.Timestamp) kv.Request {
	ops := make([]kv.Op, len(keys))
	for i, key := range keys {
		ops[i].Key = key
	}
	return kv.Request{Verb: kv.VerbDecide, Identity: id, Flags: flags, Timestamp: at, Ops: ops}
}

// OnResolved calls f, possibly immediately, once this client has finished resolving the locks of
// its transactions, whether they committed or not.
func (c *Core) OnResolved(f func()) {
	c.resolved = append(c.resolved, f)
	c.resolving++
	c.endResolving()
}

func (c *Core) endResolving() {
	c.resolving--
	if invariant.Enabled && c.resolving < 0 {
		invariant.Failf("a step of a transaction has ended twice")
	}
	if c.resolving > 0 {
		return
	}
	for _, f := range c.resolved {
		f()
	}
	c.resolved = nil
}

// resolveAt resolves a transaction's locks in the range that holds key.
func (c *Core) resolveAt(
	key []byte, id kv.Identity, flags uint8, at hlc.Timestamp, done func(ok bool),
) {
	c.background(kv.Request{
		Verb: kv.VerbResolve, Key: key, Identity: id, Flags: flags, Timestamp: at,
	}, func(r *kv.Response) { done(r.Code == kv.CodeOK) })
}

// background starts a step that no caller waits for.
func (c *Core) background(r kv.Request, done func(*kv.Response)) {
	call := &Call{Request: r, Deadline: c.now + resolveTimeout, Done: done}
	if r.Verb != kv.VerbResolve || r.Flags&kv.FlagDone == 0 { // a leftover record blocks nobody
		c.resolving++
		call.Done = func(r *kv.Response) {
			done(r) // may start the next step
			c.endResolving()
		}
	}
	c.Start(c.now, call)
}

// awaitedAfter is how long a range may take to respond before Abandoned.Awaits reports it.
const awaitedAfter = 500 * time.Millisecond

// queryFor starts a background step at the range of key, without which a cannot be resolved.
func (c *Core) queryFor(a *Abandoned, key []byte, r kv.Request, done func(*kv.Response)) {
	c.nextOrder++
	late := &alarm{order: c.nextOrder, index: notArmed, run: func(time.Duration) {
		if e := c.cache.find(key, false); e != nil && a.Awaits != nil {
			a.Awaits(ids.RangeID(e.id))
		}
	}}
	c.timers.arm(late, c.now+awaitedAfter)
	c.background(r, func(r *kv.Response) {
		c.timers.disarm(late)
		done(r)
	})
}

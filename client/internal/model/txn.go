package model

import (
	"bytes"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Multi-range transactions. A real node queues a request that runs into a lock; the model tells the
// client to retry.

// txn identifies a transaction by the client and sequence of its write ID.
type txn struct{ client, sequence uint64 }

func txnOf(id kv.Identity) txn { return txn{id.Client, id.Sequence} }

// lock is a transaction's pending write to a key.
type lock struct {
	id       txn
	anchor   string
	at       hlc.Timestamp
	write    Version
	lifetime kv.Lifetime
	blocked  int
}

// outcome is a transaction's commit or abort record.
type outcome struct {
	commit bool
	at     hlc.Timestamp
}

const (
	// retryMillis is the retry delay for a request that runs into a lock.
	retryMillis = 1
	// maxBlocked is how many requests a lock may block before it is considered abandoned.
	maxBlocked = 200
)

// blocked rejects a request that would have to wait for a lock.
func (c *Cluster) blocked(r *kv.Request, at hlc.Timestamp, out *kv.Response) bool {
	for k, l := range c.locks {
		if r.Verb.Reads() && l.at > at || !touches(r, k) {
			continue
		}
		if l.blocked++; l.blocked > maxBlocked {
			c.abandon(k, l)
		}
		out.Code, out.RetryAfterMillis = kv.CodeOverloaded, retryMillis
		out.Message, out.Waits.LockMicros = "a transaction has locked the key", 1
		return true
	}
	return false
}

// touches reports whether a lock on key blocks the request.
func touches(r *kv.Request, key string) bool {
	switch r.Verb {
	case kv.VerbLock, kv.VerbRefresh, kv.VerbDecide, kv.VerbResolve, kv.VerbReserve,
		kv.VerbCommit, kv.VerbHeartbeat, kv.VerbQueryLock, kv.VerbChooseSnapshot:
		return false // these verbs handle locks themselves
	}
	for i := range r.Ops {
		if string(r.Ops[i].Key) == key {
			return true
		}
	}
	for i := range r.Checks {
		if within(r.Checks[i].Key, r.Checks[i].End, key) {
			return true
		}
	}
	return len(r.Ops) == 0 && within(r.Key, r.End, key)
}

func within(start, end []byte, key string) bool {
	if len(end) == 0 {
		return string(start) == key
	}
	return string(start) <= key && key < string(end)
}

// exact returns the Count for a read's response, which tells the client whether the read's snapshot
// needs no validation within this range; see kv.ExactIn.
func (c *Cluster) exact(rg *Range, r *kv.Request) uint32 {
	if r.Timestamp != 0 {
		return 0
	}
	for k := range c.locks {
		if c.Holder([]byte(k)) == rg {
			return 0
		}
	}
	return kv.ExactIn(ids.Generation(rg.Desc.Generation))
}

// heartbeat prevents a transaction from being considered abandoned.
func (c *Cluster) heartbeat(r *kv.Request) {
	for _, l := range c.locks {
		if l.id == txnOf(r.Identity) {
			l.blocked = 0
		}
	}
}

// abandon resolves a lock whose client has disappeared.
func (c *Cluster) abandon(k string, l *lock) {
	o, known := c.outcomes[l.id]
	if !known {
		c.outcomes[l.id] = o
	}
	c.endLock(k, l, o)
}

// ResolveAbandoned resolves all locks taken before a timestamp, and reports whether any locks
// remain.
func (c *Cluster) ResolveAbandoned(before hlc.Timestamp) (more bool) {
	for k, l := range c.locks {
		if l.at < before {
			c.abandon(k, l)
		} else {
			more = true
		}
	}
	return more
}

func (c *Cluster) endLock(k string, l *lock, o outcome) {
	delete(c.locks, k)
	if !o.commit {
		return
	}
	l.write.At, l.write.Expiry = o.at, l.lifetime.Expiry(o.at)
	rg := c.Holder([]byte(k))
	rg.Clock = max(rg.Clock, o.at)
	c.store(k, l.write)
}

func (c *Cluster) lock(rg *Range, r *kv.Request, out *kv.Response) {
	id := txnOf(r.Identity)
	if _, ended := c.outcomes[id]; ended {
		out.Code, out.Count = kv.CodeLocked, kv.WasAborted
		return
	}
	held := 0
	for i := range r.Ops {
		newest, _ := c.at(r.Ops[i].Key, hlc.MaxTimestamp)
		out.Expiry = kv.Earlier(out.Expiry, newest.Expiry)
		if c.Holder(r.Ops[i].Key) != rg {
			out.Code = kv.CodeCrossRange
			return
		}
		if l := c.locks[string(r.Ops[i].Key)]; l != nil && l.id == id {
			held++
			out.Timestamp = max(out.Timestamp, l.at)
		} else if l != nil {
			*out = kv.Response{Code: kv.CodeLocked, Operation: uint32(i + 1)}
			return
		}
	}
	if held == len(r.Ops) || c.refuseLockKeys(r.Ops, out) {
		return
	}
	for i := range r.Ops {
		v, found := c.at(r.Ops[i].Key, hlc.MaxTimestamp)
		if !holds(&r.Ops[i], v, found) {
			*out = kv.Response{Code: kv.CodeConflict, Operation: uint32(i + 1), Timestamp: v.At}
			return
		}
		rg.Clock = max(rg.Clock, v.At)
	}
	ops := c.evaluate(r.Ops, out)
	if ops == nil {
		return
	}
	rg.Clock++
	out.Timestamp = rg.Clock
	for i := range ops {
		o, identity := &ops[i], r.Identity
		identity.Operation += uint32(i)
		c.locks[string(o.Key)] = &lock{
			id: id, anchor: string(r.Anchor), at: rg.Clock, lifetime: o.Lifetime,
			write: Version{
				Value: bytes.Clone(o.Value), Deleted: o.Delete, Marks: o.Marks, Identity: identity,
			},
		}
	}
}

// commit applies an atomic batch that also commits a transaction whose other keys are locked.
func (c *Cluster) commit(rg *Range, r *kv.Request, out *kv.Response) {
	id := txnOf(r.Identity)
	if o, known := c.outcomes[id]; known {
		if out.Timestamp = o.at; !o.commit {
			out.Code, out.Count = kv.CodeLocked, kv.WasAborted
		}
		return
	}
	for k, l := range c.locks {
		taken := func(key []byte) bool { return string(key) == k && l.id != id }
		at := slices.IndexFunc(r.Ops, func(o kv.Op) bool { return taken(o.Key) })
		read := func(s kv.Check) bool { return within(s.Key, s.End, k) && l.id != id }
		if at >= 0 || slices.ContainsFunc(r.Checks, read) {
			out.Code, out.Operation = kv.CodeLocked, uint32(at+1)
			return
		}
	}
	if kv.Expired(r.Lifetime.Expiry(0), rg.Clock) {
		out.Code = kv.CodeConflict
		return
	}
	if c.atomic(rg, r, out); out.Code == kv.CodeOK {
		c.outcomes[id] = outcome{commit: true, at: out.Timestamp}
	}
}

func (c *Cluster) refresh(rg *Range, r *kv.Request, out *kv.Response) {
	rg.Clock = max(rg.Clock, r.Timestamp, r.ExpectedVersion)
	out.Timestamp, out.Quiet = rg.Clock, true
	for i, s := range append([]kv.Check{{Key: r.Key, End: r.End}}, r.Checks...) {
		if c.Holder(s.Key) != rg || bytes.Compare(s.End, rg.Desc.End) > 0 {
			return
		}
		out.Count, out.Quiet = uint32(i), c.quiet(rg, r, s) && out.Quiet
		if c.locked(s, txnOf(r.Identity)) {
			*out = kv.Response{Code: kv.CodeLocked, Operation: uint32(i + 1)}
			return
		}
		if !c.unchanged(s, r.ExpectedVersion) {
			*out = kv.Response{Code: kv.CodeConflict, Operation: uint32(i + 1)}
			return
		}
	}
}

// locked reports whether a transaction other than own has a lock in a span.
func (c *Cluster) locked(s kv.Check, own txn) bool {
	for k, l := range c.locks {
		if within(s.Key, s.End, k) && l.id != own {
			return true
		}
	}
	return false
}

// unchanged reports whether no key in a span has a version above since.
func (c *Cluster) unchanged(s kv.Check, since hlc.Timestamp) bool {
	if all := c.Keys[string(s.Key)]; len(s.End) == 0 {
		return len(all) == 0 || all[len(all)-1].At <= since
	}
	for range c.changesAfter(since, s.Key, s.End) {
		return false
	}
	return true
}

func (c *Cluster) decide(r *kv.Request, out *kv.Response) {
	id, anchor := txnOf(r.Identity), r.Ops[0].Key
	o, known := c.outcomes[id]
	if !known {
		l := c.locks[string(anchor)]
		o.commit = r.Flags&kv.FlagCommit != 0 && l != nil && l.id == id
		o.at = r.Timestamp
		if v, applied := c.done(anchor, r.Identity); applied { // it committed as an atomic batch
			o = outcome{commit: true, at: v.At}
		}
		c.outcomes[id] = o
	}
	c.endAll(r.Ops[0].Key, id, o)
	out.Found, out.Timestamp, out.Count = o.commit, o.at, kv.StopsBatches
}

func (c *Cluster) resolve(r *kv.Request, out *kv.Response) {
	o := outcome{commit: r.Flags&kv.FlagCommit != 0, at: r.Timestamp}
	c.endAll(r.Key, txnOf(r.Identity), o)
	out.Timestamp = r.Timestamp
}

// endAll resolves a transaction's locks in the range that holds key.
func (c *Cluster) endAll(key []byte, id txn, o outcome) {
	rg := c.Holder(key)
	for k, l := range c.locks {
		if l.id == id && c.Holder([]byte(k)) == rg {
			c.endLock(k, l, o)
		}
	}
}

package sim

import (
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// ackChecker cross-checks single-key responses at the node that serves them. It sees more responses
// than clients do, and sees them sooner.
type ackChecker struct {
	sim     *Sim
	acked   map[string][]hlc.Timestamp // versions of each key's acknowledged puts
	newest  map[string]hlc.Timestamp   // each key's newest acknowledged version
	deleted map[string]bool            // keys for which a delete was attempted
	seen    map[string][]timedRead     // results of reads with a known timestamp
}

// timedRead is the result of reading a key at a timestamp.
type timedRead struct {
	at      hlc.Timestamp
	version hlc.Timestamp // 0 if the key was absent
}

func newAckChecker(s *Sim) *ackChecker {
	return &ackChecker{
		sim: s, acked: map[string][]hlc.Timestamp{}, newest: map[string]hlc.Timestamp{},
		deleted: map[string]bool{}, seen: map[string][]timedRead{},
	}
}

// observe wraps a request's callback at the serving node.
func (c *ackChecker) observe(
	n *node, r *kv.Request, done func(*kv.Response),
) func(*kv.Response) {
	key := string(r.Key)
	switch r.Verb {
	case kv.VerbPut, kv.VerbCompareAndSwap:
		if key[0] == kv.SessionPrefix || r.Lifetime != 0 {
			c.deleted[key] = true // leaders delete expired sessions and keys
		}
		return func(out *kv.Response) {
			if out.Code == kv.CodeOK {
				c.wrote(n, key, out.Timestamp)
			}
			done(out)
		}
	case kv.VerbAtomic, kv.VerbLock, kv.VerbCommit:
		for i := range r.Ops {
			if r.Ops[i].Delete {
				c.deleted[string(r.Ops[i].Key)] = true
			}
		}
	case kv.VerbDelete:
		c.deleted[key] = true
	case kv.VerbGet:
		at, known := r.Timestamp, c.newest[key]
		if at != 0 && at < known {
			known = 0 // a historical read need not see the newest put
		}
		return func(out *kv.Response) {
			c.read(n, key, at, known, out)
			done(out)
		}
	}
	return done
}

// checkTimestamp wraps a write's callback and checks the write's timestamp. It must be above the
// request's Identity.Floor, or a retry would not detect that the write was already applied. It must
// also be at or below the node's clock, or the key's next write could get a lower timestamp.
func (c *ackChecker) checkTimestamp(
	n *node, r *kv.Request, done func(*kv.Response),
) func(*kv.Response) {
	switch r.Verb {
	case kv.VerbPut, kv.VerbCompareAndSwap, kv.VerbAtomic, kv.VerbLock, kv.VerbCommit,
		kv.VerbResolve:
	default:
		return done
	}
	return func(out *kv.Response) {
		switch {
		case out.Code != kv.CodeOK, out.Timestamp == 0, r.Verb == kv.VerbResolve && !out.Found:
		case out.Timestamp <= r.Identity.Floor:
			c.sim.fail("%s acknowledged a %s at %d, not above its floor %d",
				n, r.Verb, out.Timestamp, r.Identity.Floor)
		case out.Timestamp > n.clock.Peek():
			c.sim.fail("%s acknowledged a %s at %d, above its clock %d",
				n, r.Verb, out.Timestamp, n.clock.Peek())
		}
		done(out)
	}
}

// read checks a get's response. known is the newest put acknowledged by any node before the get
// arrived, and at is the read timestamp (0 if the node chose it). The response must reflect known
// and every put at or below at.
func (c *ackChecker) read(n *node, key string, at, known hlc.Timestamp, out *kv.Response) {
	var s timedRead
	switch out.Code {
	case kv.CodeOK:
		s = timedRead{at, out.Timestamp}
	case kv.CodeNotFound:
		s = timedRead{out.Timestamp, 0}
		if c.deleted[key] || c.sim.expiring[key] {
			return
		}
	default:
		return
	}
	if s.version < known {
		c.sim.fail("%s served a get of %q with version %d, but version %d was acknowledged before the get arrived", n, key, s.version, known)
	}
	if s.at == 0 {
		return
	}
	for _, w := range c.acked[key] {
		if s.version < w && w <= s.at {
			c.sim.fail("%s served a get of %q at %d with version %d, want %d",
				n, key, s.at, s.version, w)
		}
	}
	c.seen[key] = append(c.seen[key], s)
}

// wrote checks that no read at or above an acknowledged put's timestamp has missed it.
func (c *ackChecker) wrote(n *node, key string, ts hlc.Timestamp) {
	for _, s := range c.seen[key] {
		if s.version < ts && ts <= s.at {
			c.sim.fail("%s acknowledged a put of %q at %d, but a get at %d returned version %d", n, key, ts, s.at, s.version)
		}
	}
	c.acked[key] = append(c.acked[key], ts)
	c.newest[key] = max(c.newest[key], ts)
}

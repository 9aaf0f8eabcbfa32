package model

import (
	"slices"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Rounds and holds; see proto/kv/quiet.go.

// hold blocks the writers of keys in one range.
type hold struct {
	ticket  uint64
	age     hlc.Timestamp
	checks  []kv.Check
	blocked int
}

// maxBlockedByHold is how many requests a hold may block before it expires.
const maxBlockedByHold = 16

// Stamp returns the stamp for a node's next frame, which is at least floor. The node's later writes
// are above it.
func (c *Cluster) Stamp(node ids.NodeID, floor hlc.Timestamp) hlc.Timestamp {
	stamp := max(c.stamps[node], floor)
	for _, rg := range c.Ranges {
		if rg.Leader == node {
			stamp = max(stamp, rg.Clock)
		}
	}
	c.stamps[node] = stamp
	return stamp
}

// Holds returns the number of holds that block writers.
func (c *Cluster) Holds() int { return len(c.holds) }

// noteLeader brings a range's clock up to its leader's stamps, and notices a change of leader.
func (c *Cluster) noteLeader(rg *Range) {
	rg.Clock = max(rg.Clock, c.stamps[rg.Leader])
	if rg.servedBy != 0 && rg.servedBy != rg.Leader {
		rg.Clock++
		rg.servedSince = rg.Clock
	}
	rg.servedBy = rg.Leader
}

// quiet checks a key or span for a request, and releases the holds that it overlaps.
func (c *Cluster) quiet(rg *Range, r *kv.Request, s kv.Check) bool {
	since := min(r.Since, r.Timestamp)
	if since == 0 {
		return false
	}
	c.holds = slices.DeleteFunc(c.holds, func(h *hold) bool {
		return h.ticket == r.Ticket && h.overlaps(s)
	})
	return rg.servedSince <= since && !c.locked(s, txn{}) && c.unchanged(s, since)
}

func (h *hold) overlaps(s kv.Check) bool {
	return slices.ContainsFunc(h.checks, func(held kv.Check) bool {
		return within(held.Key, held.End, string(s.Key)) || within(s.Key, s.End, string(held.Key))
	})
}

// nodeRead serves the keys and spans that lie in the node's ranges, and have no locks.
func (c *Cluster) nodeRead(node ids.NodeID, r *kv.Request, out *kv.Response) {
	out.Value = make([]byte, len(r.Checks))
	if r.Flags&kv.FlagKeysOnly == 0 {
		out.Rows = make([]kv.KeyValue, len(r.Checks))
	}
	for i, s := range r.Checks {
		part := kv.Request{
			Verb: kv.VerbGet, Key: s.Key, End: s.End, Timestamp: r.Timestamp, Since: r.Since,
			Ticket: r.Ticket,
		}
		if out.Rows == nil || len(s.End) > 0 {
			part.Verb, part.ExpectedVersion = kv.VerbRefresh, r.Timestamp
		}
		var one kv.Response
		rg := c.admit(node, &part, &one)
		if rg == nil {
			continue
		}
		if c.serve(rg, &part, &one); !slices.Contains(
			[]kv.Code{kv.CodeOK, kv.CodeNotFound, kv.CodeConflict, kv.CodeLocked}, one.Code) {
			continue
		}
		out.Value[i] = kv.ReadServed
		if one.Quiet {
			out.Value[i] |= kv.ReadQuiet
		}
		if one.Found {
			out.Value[i] |= kv.ReadFound
			out.Rows[i] = kv.KeyValue{Value: one.Value, Version: one.Timestamp, Expiry: one.Expiry}
		}
	}
}

// chooseSnapshot needs no rounds, because the model can move all clocks at once.
func (c *Cluster) chooseSnapshot(r *kv.Request, out *kv.Response) {
	if slices.ContainsFunc(r.Checks, func(s kv.Check) bool { return c.locked(s, txn{}) }) {
		out.Code = kv.CodeLocked
		return
	}
	for _, rg := range c.Ranges {
		out.Timestamp = max(out.Timestamp, rg.Clock)
	}
	for _, rg := range c.Ranges {
		rg.Clock = out.Timestamp
	}
}

// reserve serves holds. Other reservations need no wait queue, as requests run one at a time.
func (c *Cluster) reserve(rg *Range, r *kv.Request, out *kv.Response) {
	c.holds = slices.DeleteFunc(c.holds, func(h *hold) bool {
		return h.ticket == r.Ticket && string(h.checks[0].Key) == string(r.Key)
	})
	if !r.IsHold() {
		return
	}
	c.holds = append(c.holds, &hold{ticket: r.Ticket, age: r.Age, checks: r.Checks})
	if slices.ContainsFunc(r.Checks, func(s kv.Check) bool { return c.locked(s, txn{}) }) {
		out.Code = kv.CodeLocked // the client goes on without waiting
	}
	out.Timestamp = rg.Clock
}

// held rejects a write that a hold blocks. A transaction ends the holds that are younger.
func (c *Cluster) held(r *kv.Request, out *kv.Response) (blocked bool) {
	if r.Verb.Repeats() && r.Verb != kv.VerbLock {
		return false
	}
	mayWait := r.Verb != kv.VerbLock && r.Verb != kv.VerbCommit
	c.holds = slices.DeleteFunc(c.holds, func(h *hold) bool {
		writes := func(o kv.Op) bool { return h.overlaps(kv.Check{Key: o.Key}) }
		touches := len(r.Ops) == 0 && h.overlaps(kv.Check{Key: r.Key, End: r.End}) ||
			slices.ContainsFunc(r.Ops, writes)
		if !touches {
			return false
		}
		if h.blocked++; h.blocked > maxBlockedByHold || !mayWait && r.Age < h.age {
			return true
		}
		blocked = true
		return false
	})
	if blocked && mayWait {
		out.Code, out.RetryAfterMillis = kv.CodeOverloaded, retryMillis
	} else if blocked {
		out.Code, out.RetryAfterMillis = kv.CodeLocked, 1
	}
	return blocked
}

// checkedSpan returns what the quiet check of a scan's page covers.
func checkedSpan(r *kv.Request, page *kv.Response) kv.Check {
	switch {
	case !page.More || r.Flags&kv.FlagCheckPage == 0:
		return kv.Check{Key: r.Key, End: r.End}
	case r.Flags&kv.FlagReverse != 0:
		return kv.Check{Key: page.ResumeKey, End: r.End}
	}
	return kv.Check{Key: r.Key, End: page.ResumeKey}
}

// ExpireHolds ends all holds.
func (c *Cluster) ExpireHolds() { c.holds = nil }

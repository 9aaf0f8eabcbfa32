package api

import (
	"bytes"
	"cmp"

	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func (c *call) deleteRange(r *apipb.DeleteRangeRequest) (*apipb.DeleteRangeResponse, error) {
	if err := checkSides(r); err != nil {
		return nil, err
	}
	span, err := internalSpan(r.Span)
	if err == nil {
		err = c.start(1)
	}
	if err == nil {
		err = c.checkSnapshot("the snapshot", r.Snapshot)
	}
	if err != nil {
		return nil, err
	}
	resp, err := c.deletePages(friend.Of(c.s.client).EnvWithProgress, &kv.Request{
		Verb: kv.VerbDeleteRange, Key: span.Key, End: span.End,
		Timestamp: hlc.Timestamp(r.Snapshot),
	})
	if err == nil || resp.Count > 0 {
		c.noteKey(span.Key[1:], true)
		c.s.cfg.OnRangeDeleted(c.caller.Name(), c.from.Addr.String(), span.Key, span.End,
			int(resp.Count))
	}
	if err != nil && resp.Count > 0 {
		e := errorOf(err)
		e.MaybeApplied = true
		return nil, callError{e}
	} else if err != nil {
		return nil, err
	}
	return &apipb.DeleteRangeResponse{
		Deleted:  uint64(resp.Count),
		Snapshot: uint64(cmp.Or(resp.Timestamp, c.s.cfg.Now())), // an empty span reaches no range
	}, nil
}

// checkSides returns an error unless a deletion says where it begins and ends. Protobuf cannot tell
// an omitted bound from an empty one, and a read's rules would widen the deletion for both.
func checkSides(r *apipb.DeleteRangeRequest) error {
	start, end, prefix := r.Span.GetStart(), r.Span.GetEnd(), r.Span.GetPrefix()
	sided := len(start)+len(end) > 0 || r.FromStart || r.ToEnd
	switch {
	case r.All && (sided || len(prefix) > 0):
		return invalidf("all deletes every key: send it without a span, from_start and to_end")
	case r.All, !sided && len(prefix) > 0:
		return nil
	case len(start)+len(end)+len(prefix) == 0:
		return invalidf("the span is empty: give a prefix, or a start and an end, or set all to delete every key")
	case len(start) > 0 && r.FromStart, len(end) > 0 && r.ToEnd:
		return invalidf("a side is both bounded and open: give either start or from_start, and either end or to_end")
	case len(start) == 0 && !r.FromStart:
		return invalidf("start is empty or missing: give it, or set from_start to delete from the first key on")
	// The keys from 0xff... on are exactly those with that prefix, which has no end.
	case len(end) == 0 && !r.ToEnd && (len(start) == 0 || kv.PrefixEnd(start) != nil):
		return invalidf("end is empty or missing: give it, or set to_end to delete through the last key")
	case len(start) > 0 && !bytes.HasPrefix(start, prefix),
		len(end) > 0 && !bytes.HasPrefix(end, prefix) && !bytes.Equal(end, kv.PrefixEnd(prefix)):
		return invalidf("a bound is outside the prefix %.80q: bounds are full keys, so begin them with the prefix", prefix)
	}
	return nil
}

// deletePages runs a range deletion for as long as it makes progress.
func (c *call) deletePages(
	newEnv func(progress func(keys uint64)) plumbing.Env, r *kv.Request,
) (kv.Response, error) {
	ctx, keepAlive, cancel := ctxtime.WithIdleTimeout(c.ctx, longTimeout)
	defer cancel()
	c.env.Env = newEnv(func(uint64) { keepAlive() }) // below the runner's permission checks
	return c.runner.Do(ctx, r)
}

package api

import (
	"cmp"

	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func (c *call) deleteRange(r *apipb.DeleteRangeRequest) (*apipb.DeleteRangeResponse, error) {
	if start, end := boundsOf(r.Span); r.All != (len(start) == 0 && len(end) == 0) {
		return nil, invalidf("give either a span with a start, an end or a prefix, or set all to delete every key")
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

// deletePages runs a range deletion for as long as it makes progress.
func (c *call) deletePages(
	newEnv func(progress func(keys uint64)) plumbing.Env, r *kv.Request,
) (kv.Response, error) {
	ctx, keepAlive, cancel := ctxtime.WithIdleTimeout(c.ctx, longTimeout)
	defer cancel()
	c.env.Env = newEnv(func(uint64) { keepAlive() }) // below the runner's permission checks
	return c.runner.Do(ctx, r)
}

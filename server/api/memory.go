package api

import (
	"cmp"
	"context"
	"errors"

	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server/membudget"
)

// maxGroupBytes limits the values that one group of gets fetches; see getGroup.
const maxGroupBytes = 2 * pageBytes

// meteredEnv adds what a call reads to its claim, before the leaders send it. A transaction keeps
// all of it. It is not safe for concurrent use.
type meteredEnv struct {
	plumbing.Env
	claim   *membudget.Claim
	fetched int
	// grouping makes Do and DoAll refuse several values that exceed maxGroupBytes together.
	grouping bool
	// held, if set, limits the history that scans hold; see call.readPage.
	held kv.Check
	// maxBytes, if not 0, makes Do fail and set oversized instead of fetching a larger value.
	maxBytes  int
	oversized bool
	// likelyBytes, if not 0, is the size that a leader has reported for the next response.
	likelyBytes int
	prefetched  []prefetchedPage // in the order of their scans
}

func (e *meteredEnv) Do(ctx context.Context, r *kv.Request) (resp kv.Response, cause error) {
	if r.Verb != kv.VerbGet && r.Verb != kv.VerbScan && r.Verb != kv.VerbNodeRead {
		return e.Env.Do(ctx, r)
	}
	if page, ok := e.takePrefetched(r); ok {
		return page, nil
	}
	if r.Verb == kv.VerbScan && e.held.End != nil {
		r.SetHeldSpan(e.held.Key, e.held.End)
	}
	size, err := e.claim.Fetch(ctx, e.likelyBytes, func(limit uint32) (*kv.Response, error) {
		bounded := e.maxBytes > 0 && r.Verb == kv.VerbGet
		if r.ResponseLimit = limit; bounded {
			r.ResponseLimit = min(limit, uint32(e.maxBytes))
		}
		if e.grouping && len(r.Checks) > 1 {
			r.ResponseLimit = min(limit, maxGroupBytes)
		}
		resp, cause = e.Env.Do(ctx, r)
		if bounded && resp.NeededBytes() > e.maxBytes {
			e.oversized = true
			return nil, errOversized
		}
		if e.grouping && len(r.Checks) > 1 && resp.NeededBytes() > maxGroupBytes {
			return nil, membudget.ErrTooLarge
		}
		return &resp, nil
	})
	if err == nil {
		err = e.keep(ctx, size)
	}
	if err != nil {
		return refusalOf(err), err
	}
	return resp, cause
}

// Commit ends an attempt, which must not hold its reads while it queues for the next.
func (e *meteredEnv) Commit(ctx context.Context, t *core.Commit) (kv.Response, error) {
	defer e.forget()
	return e.Env.Commit(ctx, t)
}

// keep counts a response. Small ones are not reserved in advance, so a call that collects many
// waits for them afterwards.
func (e *meteredEnv) keep(ctx context.Context, size int) error {
	e.fetched += size
	if size > membudget.Small || e.fetched <= membudget.Small {
		return nil
	}
	e.claim.Add(-size)
	return e.claim.Grow(ctx, size)
}

// forget releases what an earlier run of a transaction has read.
func (e *meteredEnv) forget() {
	if e.prefetched = nil; e.fetched > 0 {
		e.claim.Add(-e.fetched)
		e.fetched = 0
	}
}

// DoAll is like Do, for reads at one snapshot. Their sizes cannot change, so two rounds suffice.
func (e *meteredEnv) DoAll(ctx context.Context, requests []kv.Request) ([]kv.Response, error) {
	allowed, added := e.claim.Allowance()
	for i := range requests {
		requests[i].ResponseLimit = uint32(max(min(allowed, maxGroupBytes)/len(requests), 1))
	}
	responses, cause := e.Env.DoAll(ctx, requests)
	var again []kv.Request
	size, needed := 0, 0
	for i := range responses {
		size += responses[i].DataBytes()
		if n := responses[i].NeededBytes(); n > 0 {
			requests[i].ResponseLimit = uint32(n)
			again, needed = append(again, requests[i]), needed+n
		}
	}
	if e.grouping && len(requests) > 1 && needed > maxGroupBytes {
		e.claim.Add(-added)
		return fillWith(responses, membudget.ErrTooLarge)
	}
	e.claim.Add(size - added)
	err := e.keep(ctx, size)
	if err == nil && needed > 0 {
		err = e.claim.Grow(ctx, needed)
	}
	if err != nil {
		return fillWith(responses, err)
	} else if needed == 0 {
		return responses, cause
	}
	e.fetched += needed
	large, err := e.Env.DoAll(ctx, again)
	for i := range responses {
		if responses[i].NeededBytes() > 0 {
			responses[i], large = large[0], large[1:]
		}
	}
	return responses, cmp.Or(cause, err)
}

func fillWith(responses []kv.Response, err error) ([]kv.Response, error) {
	for i := range responses {
		responses[i] = refusalOf(err)
	}
	return responses, err
}

func refusalOf(err error) kv.Response {
	if errors.Is(err, membudget.ErrTooLarge) || errors.Is(err, errOversized) {
		return kv.Response{Code: kv.CodeTooLarge, Message: err.Error()}
	}
	return kv.Response{Code: kv.CodeUnavailable}
}

// getGroup reads the first of the keys, and as many more as are small.
func (e *meteredEnv) getGroup(rd reader, keys [][]byte) ([]client.Result, error) {
	e.grouping = true
	defer func() { e.grouping = false }()
	for {
		results, err := rd.GetAll(keys...)
		if len(keys) == 1 || !errors.Is(err, client.ErrTooLarge) {
			return results, err
		}
		keys = keys[:max(len(keys)/8, 1)]
	}
}

// receiveError converts the failure to receive a request.
func receiveError(err error) error {
	switch {
	case errors.Is(err, membudget.ErrBodyTooLarge):
		return tooLargef("the request exceeds the limit of %d MiB: split it", maxRequestBytes>>20)
	case err == nil, errors.Is(err, membudget.ErrOverloaded):
		return err
	}
	return invalidf("cannot receive the request: %v", status.Convert(err).Message())
}

// holdElements reserves the memory to decode a request with n elements.
func (c *call) holdElements(n int) error {
	if n > maxElements {
		return tooLargef("the request has more than %d keys, spans and writes: split it", maxElements)
	}
	return c.claim.GrowForElements(c.ctx, n)
}

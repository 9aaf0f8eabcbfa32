package api

import (
	"context"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server/membudget"
)

// Most calls of a batch are one native request: a get of the current value, or a plain put. A
// goroutine and a context would cost as much as that request, so these calls share one goroutine.
// It starts their requests together, and takes each response as it arrives. A call that would have
// to wait for anything else gets its own goroutine.

// sharedCall is a call of a batch that is one native request.
type sharedCall struct {
	*call
	index     int
	request   *apipb.BatchCall
	native    core.Call
	allowance int // what the claim holds for the response
}

// shares returns the native request of a call that can start now on the shared goroutine. It has
// then passed every check, and been charged. Otherwise the call reports its own errors.
func (c *call) shares(r *apipb.BatchCall) (request kv.Request, ok bool) {
	read, commit := r.GetRead(), r.GetCommit()
	var key []byte
	switch {
	case c.needsTurn || !c.s.isOpen() || c.beginsView() || read.GetViewToken() != "":
		return request, false
	case len(read.GetKeys()) == 1 && len(read.Spans) == 0 && read.Cursor == "" && read.Snapshot == 0:
		key = read.Keys[0]
		k, err := internalKey(key)
		request, ok = getRequest(k, 0), err == nil
	case commit != nil && isLonePut(commit) && !commit.SingleUseId &&
		commit.Snapshot == 0 && commit.Issued == 0:
		key = commit.Writes[0].Key
		op, err := opOf(commit.Writes[0], 0)
		request, ok = putRequest(&op), err == nil
	}
	if !ok || c.authorize(&request) != nil || !c.tryEnter() {
		return request, false
	}
	c.noteKey(key, commit != nil)
	request.SetUser(c.caller.Name())
	return request, true
}

// runShared runs the calls, and sets each to nil when it has finished.
func (b *batchRun) runShared(calls []*sharedCall) {
	s := calls[0].s
	native, now := make([]*core.Call, len(calls)), s.env.Now()
	for i, c := range calls {
		c.setLimits(now)
		native[i] = &c.native
	}
	friend.Of(s.client).DoEach(b.ctx, native, func(i int, resp *kv.Response, cause error) {
		c := calls[i]
		if calls[i] = nil; c.allowance > 0 {
			c.claim.Add(resp.DataBytes() - c.allowance)
		}
		switch {
		case resp.NeededBytes() > 0:
			b.spawn(func() { b.conclude(c.call, c.index, c.readLarge(resp.NeededBytes())) })
		case resp.DataBytes() > membudget.Small: // it waits for a turn at encoding
			b.spawn(func() { b.conclude(c.call, c.index, c.outcomeOf(resp, cause)) })
		default:
			b.conclude(c.call, c.index, c.outcomeOf(resp, cause))
		}
	})
}

// setLimits does what call.start and meteredEnv.Do do for a call with its own goroutine.
func (c *sharedCall) setLimits(now time.Duration) {
	c.native.Deadline = now + c.timeLimit()
	if c.request.GetCommit() != nil {
		c.native.LastRetry = core.LastRetryBefore(now, c.native.Deadline)
		return
	}
	var limit int
	if limit, c.allowance = c.claim.Allowance(); c.maxReadBytes > 0 {
		limit = min(limit, c.maxReadBytes)
	}
	c.native.Request.ResponseLimit = uint32(limit)
}

// outcomeOf converts the response to the call's request.
func (c *sharedCall) outcomeOf(resp *kv.Response, cause error) outcome {
	internal := friend.Static[client.Client]()
	if commit := c.request.GetCommit(); commit != nil {
		return commitOutcome(&apipb.CommitResponse{Version: uint64(resp.Timestamp)},
			internal.Failure(kv.VerbPut.String(), commit.Writes[0].Key, resp, cause))
	}
	read := c.request.GetRead()
	err := internal.Failure(kv.VerbGet.String(), read.Keys[0], resp, cause)
	return c.readOutcome(getResponse(read, 0, resp, err))
}

// readLarge repeats a get whose value exceeds its allowance.
func (c *sharedCall) readLarge(size int) outcome {
	if c.maxReadBytes > 0 && size > c.maxReadBytes {
		return oversizedOutcome()
	}
	c.ctx, c.cancel = context.WithTimeout(c.ctx, c.native.Deadline-c.s.env.Now())
	c.setRunner()
	c.env.likelyBytes = size
	return c.readOutcome(c.get(c.request.GetRead(), 0))
}

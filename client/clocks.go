package client

import (
	"context"
	"maps"
	"slices"
	"sync/atomic"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// viewEnv is the Env of one view or explicit transaction. It collects the nodes' clocks before the
// read that chooses the snapshot (client/core/clocks.go).
//
// Sending that read at the same time would save nothing. The ping reaches the read's leader one hop
// later, so its stamp would exceed the read's timestamp, and the read would have to be repeated.
type viewEnv struct {
	plumbing.Env
	// leaderChooses lets the first read choose a later snapshot. That snapshot may be known to be
	// current, so that a commit need not validate it.
	leaderChooses bool
	collected     atomic.Pointer[collectedClocks]
}

type collectedClocks struct {
	at    hlc.Timestamp
	reads plumbing.Env
}

// forView returns a runner for one view or explicit transaction.
func (c *txnRunner) forView(leaderChooses bool) *txnRunner {
	if canary.On(canary.ViewSkipsClocks) {
		return c
	}
	view := *c
	view.env = &viewEnv{Env: c.env, leaderChooses: leaderChooses}
	return &view
}

func (e *viewEnv) Do(ctx context.Context, request *kv.Request) (kv.Response, error) {
	clocks := e.collected.Load()
	switch first := choosesSnapshot(request); {
	case !first && clocks == nil:
		return e.Env.Do(ctx, request)
	case !first:
		return clocks.reads.Do(ctx, request)
	case clocks != nil:
		return e.firstRead(ctx, clocks, request)
	}
	// If the read has needed an unavailable range, that is probably back now. Nothing has been
	// returned yet, so the view can still take a snapshot that covers it.
	for again := true; ; again = false {
		at, uncovered, failed, cause := plumbing.CollectClocks(ctx, e.Env)
		if failed.Code != kv.CodeOK {
			return failed, cause
		}
		if clocks = (&collectedClocks{at, e.Env}); uncovered != nil {
			clocks.reads = plumbing.Confirming(e.Env, at, uncovered)
		}
		r, cause := e.firstRead(ctx, clocks, request)
		if !again || cause != nil || !plumbing.ReadsIn(uncovered, request, &r) {
			e.collected.Store(clocks)
			return r, cause
		}
	}
}

// firstRead makes the read that chooses the snapshot.
func (e *viewEnv) firstRead(
	ctx context.Context, clocks *collectedClocks, request *kv.Request,
) (kv.Response, error) {
	if e.leaderChooses {
		r, cause := clocks.reads.Do(ctx, request)
		failed := r.Code != kv.CodeOK && r.Code != kv.CodeNotFound
		if failed || snapshotOf(request, &r) >= clocks.at {
			return r, cause
		}
	}
	fixed := *request
	fixed.Timestamp = clocks.at
	return clocks.reads.Do(ctx, &fixed)
}

func (e *viewEnv) DoAll(ctx context.Context, requests []kv.Request) ([]kv.Response, error) {
	if clocks := e.collected.Load(); clocks != nil {
		return clocks.reads.DoAll(ctx, requests)
	}
	return e.Env.DoAll(ctx, requests)
}

// choosesSnapshot reports whether a request is a transaction's first read.
func choosesSnapshot(r *kv.Request) bool {
	return r.Timestamp == 0 && (r.Verb == kv.VerbScan || r.Verb == kv.VerbNodeRead ||
		r.Verb == kv.VerbGet && r.Flags&kv.FlagInstant != 0)
}

// snapshotOf returns the snapshot that such a read has chosen.
func snapshotOf(request *kv.Request, r *kv.Response) hlc.Timestamp {
	if request.Verb == kv.VerbGet {
		return r.Instant
	}
	return r.Timestamp
}

// WithMaxStamp makes a client drop the responses whose stamps exceed a limit, as nodes do.
func (internalFuncs) WithMaxStamp(limit func() hlc.Timestamp) Option {
	return func(o *options) { o.maxStamp = limit }
}

func (c *Client) rejects(stamp hlc.Timestamp) bool {
	return c.options.maxStamp != nil && stamp > c.options.maxStamp()
}

var _ core.NodeLister = (*effects)(nil)

// Nodes returns the known nodes, first the one behind the endpoint that responded last.
func (e *effects) Nodes() []ids.NodeID {
	d := &e.directory
	d.mu.Lock()
	defer d.mu.Unlock()
	nodes := slices.Sorted(maps.Keys(d.mu.nodes))
	if i := slices.Index(nodes, d.mu.behind[d.mu.good]); i > 0 {
		nodes[0], nodes[i] = nodes[i], nodes[0]
	}
	return nodes
}

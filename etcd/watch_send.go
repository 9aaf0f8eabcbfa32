package etcd

import (
	"context"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
)

// watchResponseBytes bounds the events of a watch response, previous values included, well below
// the 4 MiB that gRPC clients accept by default. A larger revision is sent alone, or in fragments
// if the client allows them.
const watchResponseBytes = 1536 << 10

// At most maxUnbatched revisions in each batchPeriod are sent in responses of their own. More mean
// that the watcher is busy or behind, and batching greatly reduces the per-event cost for both the
// client and this node. A batch holds only what is already queued, so it delays no event.
const (
	maxUnbatched = 32
	batchPeriod  = 100 * time.Millisecond
)

// revisionRate counts a watcher's revisions in the current batchPeriod.
type revisionRate struct {
	since time.Time
	count int
}

// add counts n revisions, and reports whether they should be sent as a batch.
func (r *revisionRate) add(n int, now time.Time) (batch bool) {
	if now.Sub(r.since) >= batchPeriod {
		r.since, r.count = now, 0
	}
	r.count += n
	return r.count > maxUnbatched
}

// drain sends the queued events.
func (w *watcher) drain(ctx context.Context) error {
	for {
		w.mu.Lock()
		queue, reserved := w.takeQueue()
		w.busy = len(queue) > 0
		w.mu.Unlock()
		if len(queue) == 0 {
			w.session.mu.Lock()
			defer w.session.mu.Unlock()
			return w.session.sendProgress()
		}
		err := w.sendRevisions(ctx, queue)
		w.release(reserved)
		if err != nil {
			return err
		}
	}
}

// sendRevisions sends one response per revision, as etcd does for a watcher that keeps up. The
// queue of a busy watcher is sent as one batch. Once an event lacks its previous value, the
// remaining revisions are also batched, to reduce round trips to the leader.
func (w *watcher) sendRevisions(ctx context.Context, queue []*revisionEvents) error {
	for len(queue) > 0 && queue[0].revision < w.from { // sent from history, or before the start
		queue = queue[1:]
	}
	var events []*mvccpb.Event
	batch := w.rate.add(len(queue), time.Now())
	for i, g := range queue {
		for _, e := range g.inOrder(w.part(g)) {
			if !w.wants(e) {
				continue
			}
			if w.prev {
				batch = batch || lacksPrevious(e)
			} else if e.PrevKv != nil {
				e = &mvccpb.Event{Type: e.Type, Kv: e.Kv}
			}
			events = append(events, e)
		}
		if batch && i+1 < len(queue) {
			continue
		}
		if err := w.send(ctx, g.revision, events, wholeRevisions); err != nil {
			return err
		}
		events, w.from = nil, g.revision+1
	}
	return nil
}

// sendHistory sends a page of history that ends at a revision. A watcher that keeps up reads
// history too, while its mux starts or is replaced. A page that begins after the watcher's creation
// is therefore batched only if the watcher is busy.
func (w *watcher) sendHistory(ctx context.Context, revision int64, events []*mvccpb.Event) error {
	revisions := 0
	for rest := events; len(rest) > 0; rest = rest[firstRevision(rest):] {
		revisions++
	}
	if revisions == 0 || w.from <= w.created || w.rate.add(revisions, time.Now()) {
		return w.send(ctx, revision, events, wholeRevisions)
	}
	return w.send(ctx, events[len(events)-1].Kv.ModRevision, events, firstRevision)
}

// send sends all of the watcher's events up to a revision. split returns how many of the remaining
// events form the next response.
func (w *watcher) send(
	ctx context.Context, revision int64, events []*mvccpb.Event, split func([]*mvccpb.Event) int,
) error {
	defer memoryOf(ctx).keep(0)
	for len(events) > 0 {
		ready := events
		if w.prev && slices.ContainsFunc(events, lacksPrevious) {
			var err error
			if ready, err = w.session.s.withPrevious(ctx, w.head, events); err != nil {
				return err
			}
		}
		for len(ready) > 0 {
			n := split(ready)
			upto := ready[n-1].Kv.ModRevision
			if n == len(events) {
				upto = revision
			}
			if err := w.sendResponse(ctx, upto, ready[:n]); err != nil {
				return err
			}
			ready, events = ready[n:], events[n:]
		}
	}
	return nil
}

// fitting returns how many of the events fit into one response, at least one.
func fitting(events []*mvccpb.Event) int {
	if len(events) == 1 {
		return 1
	}
	size := 0
	for i, e := range events {
		if size += proto.Size(e); size > watchResponseBytes {
			return max(i, 1)
		}
	}
	return len(events)
}

// firstRevision returns how many of the events have the same revision as the first.
func firstRevision(events []*mvccpb.Event) int {
	n := 1
	for n < len(events) && events[n].Kv.ModRevision == events[0].Kv.ModRevision {
		n++
	}
	return n
}

// wholeRevisions is like fitting, but counts whole revisions. A client resumes after the revision
// of the last event that it received, so a response must never end within a revision.
func wholeRevisions(events []*mvccpb.Event) int {
	n := fitting(events)
	if n == len(events) {
		return n
	}
	split := events[n].Kv.ModRevision
	if split == events[0].Kv.ModRevision {
		return firstRevision(events)
	}
	for events[n-1].Kv.ModRevision == split {
		n--
	}
	return n
}

// sendResponse sends one response, in fragments if necessary.
func (w *watcher) sendResponse(ctx context.Context, revision int64, events []*mvccpb.Event) error {
	ws := w.session
	ws.mu.Lock()
	defer ws.mu.Unlock()
	if ctx.Err() != nil || ws.all[w.id] != w {
		return ctx.Err() // send nothing after the cancel response
	}
	h := ws.s.header(ctx, nil)
	h.Revision = revision
	w.lastResponse, w.sent = time.Now(), max(w.sent, revision)
	for len(events) > 0 {
		n := len(events)
		if w.fragments {
			n = fitting(events)
		}
		resp := &pb.WatchResponse{
			Header: h, WatchId: w.id, Events: events[:n], Fragment: n < len(events),
		}
		if err := ws.stream.Send(resp); err != nil {
			return err
		}
		events = events[n:]
	}
	return nil
}

package etcd

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A watchMux fans the changes of a keyspace out to all its watchers on this node, using a single
// watch on the range. It exists while it has watchers, and for muxLinger afterwards.
//
// It delivers events newer than its revision. A watcher that starts at an older revision, or falls
// behind, catches up from history (watcher.catchUp); its buffered events are dropped.
type watchMux struct {
	s    *Server
	head []byte
	stop context.CancelFunc
	// previous is set if the leader sends the previous value with each change. That costs the
	// leader a read per change, so it is requested only when a watcher wants prev_kv.
	previous bool
	// authDigest identifies the users and roles at the start. It is set before began is closed.
	authDigest int64
	// demoted means that no other mux would work either. It is set before ended.
	demoted bool
	// acknowledged is the highest revision that this port has returned for a write. A wait for it
	// that times out resets it.
	acknowledged atomic.Int64

	mu       sync.Mutex
	began    chan struct{} // closed when revision is known
	revision int64         // all events up to this revision have been delivered
	advanced chan struct{} // see pending; may be nil
	watchers watcherGroup
	ended    bool        // the range watch was lost; watchers move to the next mux
	linger   *time.Timer // closes the mux if it still has no watchers
}

// revisionEvents holds the events of one revision.
type revisionEvents struct {
	watchers int // that have queued it; guarded by watchMux.mu

	revision int64
	events   []*mvccpb.Event // in key order; with PrevKv if the leader sent it
	order    keyspace.EventOrder
	ordered  []*mvccpb.Event // events in transaction order
	size     int
}

// retryDelay is the pause before a failed watch or query is retried.
const retryDelay = 200 * time.Millisecond

// muxLinger is how long a mux outlives its last watcher. A short-lived watch, such as that of a
// lock's waiter, then does not have to wait for the leader before it starts.
const muxLinger = 10 * time.Second

// watchMuxes holds a node's muxes by keyspace.
type watchMuxes struct {
	s  *Server
	mu sync.Mutex
	// Modifying the map requires both mu and lookup. acknowledge reads it under lookup alone,
	// because a holder of mu may be waiting for a broadcast to many watchers.
	lookup sync.RWMutex
	all    map[string]*watchMux
}

func (h *watchMuxes) init(s *Server) { h.s, h.all = s, map[string]*watchMux{} }

// join adds a watcher to the mux of its keyspace. The watcher receives all events after the
// returned revision.
func (h *watchMuxes) join(ctx context.Context, w *watcher) (revision int64, err error) {
	for {
		if h.s.ctx.Err() != nil {
			return 0, rpctypes.ErrGRPCStopped
		}
		h.mu.Lock()
		b := h.all[string(w.head)]
		if b == nil {
			b = h.open(w.head, w.prev)
		} else if w.prev && !b.previous {
			b.stop() // its watchers move to the new mux
			b = h.open(w.head, true)
		}
		b.mu.Lock()
		b.watchers.add(w)
		b.mu.Unlock()
		h.mu.Unlock()
		select {
		case <-b.began:
		case <-ctx.Done():
			h.leave(b, w)
			return 0, ctx.Err()
		}
		b.mu.Lock()
		ended := b.ended
		if !ended {
			revision = b.revision
			w.restart(b)
		}
		b.mu.Unlock()
		if !ended {
			return revision, nil
		}
		h.leave(b, w)
		if b.demoted {
			h.s.dismiss(ctx)
			return 0, errDemoted
		}
	}
}

// restart attaches the watcher to a mux and discards its queued events. The watcher rereads them
// from history.
func (w *watcher) restart(b *watchMux) {
	w.mu.Lock()
	defer w.mu.Unlock()
	_, reserved := w.takeQueue()
	w.release(reserved)
	w.mux, w.unsynced, w.busy = b, false, true
	w.from, w.reached = max(w.from, w.reached+1), 0
}

func (h *watchMuxes) open(head []byte, previous bool) *watchMux {
	ctx, cancel := context.WithCancel(h.s.ctx)
	b := &watchMux{
		s: h.s, head: bytes.Clone(head), stop: cancel, began: make(chan struct{}),
		watchers: newWatcherGroup(), previous: previous,
	}
	h.lookup.Lock()
	h.all[string(head)] = b
	h.lookup.Unlock()
	h.s.running.Go(func() { b.run(ctx) })
	return b
}

func (h *watchMuxes) leave(b *watchMux, w *watcher) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.watchers.remove(w)
	switch {
	case len(b.watchers.all) > 0 || b.ended:
	case b.linger == nil:
		b.linger = time.AfterFunc(muxLinger, func() { h.closeIfUnused(b) })
	default:
		b.linger.Reset(muxLinger)
	}
}

func (h *watchMuxes) closeIfUnused(b *watchMux) {
	h.mu.Lock()
	defer h.mu.Unlock()
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.watchers.all) == 0 {
		b.stop()
		h.remove(b)
	}
}

// remove forgets a mux, unless another has replaced it. REQUIRES: mu is held.
func (h *watchMuxes) remove(b *watchMux) {
	h.lookup.Lock()
	defer h.lookup.Unlock()
	if h.all[string(b.head)] == b {
		delete(h.all, string(b.head))
	}
}

// run watches the range until the mux is closed or the watch fails.
func (b *watchMux) run(ctx context.Context) {
	defer b.stop()
	defer b.end()
	var previous []byte
	if b.previous {
		previous = keyspace.KeyRow(b.head, nil)
	}
	changed := func(list []Change, upto hlc.Timestamp) error {
		select {
		case <-b.began:
		default:
			if err := b.begin(ctx, upto); err != nil {
				return err
			}
		}
		return b.handleChanges(list)
	}
	err := b.s.cfg.Backend.Watch(ctx, b.head, kv.KeyspaceEnd(b.head), previous, changed)
	if err != nil && ctx.Err() == nil && !errors.Is(err, errAuthChanged) {
		if !errors.Is(err, errLoaded) { // which recurs for as long as a restore runs
			// If the keyspace was removed and its range is gone, this creates it again.
			_, refusal := b.s.queryStatus(ctx, b.head)
			if b.demoted = errors.Is(refusal, errDemoted); b.demoted {
				return
			}
			b.s.cfg.Logger.Warn("restarting the watch on a keyspace", "error", err)
		}
		pause := time.NewTimer(retryDelay)
		defer pause.Stop()
		select {
		case <-pause.C:
		case <-ctx.Done():
		}
	}
}

// begin initializes b.revision by reading the revision at the range watch's start timestamp.
// Reading the latest revision would be wrong: a write with an earlier timestamp may still be in
// flight, and a read at the current time would not see it.
func (b *watchMux) begin(ctx context.Context, timestamp hlc.Timestamp) error {
	status := &pb.StatusResponse{}
	r := &kv.Request{
		Verb: kv.VerbAsk, Key: b.head, Timestamp: timestamp,
		Value: keyspace.Encode(&pb.StatusRequest{}),
	}
	if err := b.s.do(ctx, r, status); err != nil {
		return err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.revision, b.authDigest = status.Header.Revision, keyspace.AuthDigest(status)
	b.wakePending()
	close(b.began)
	return nil
}

// end makes all watchers move to another mux.
func (b *watchMux) end() {
	h := &b.s.muxes
	h.mu.Lock()
	h.remove(b)
	h.mu.Unlock()
	b.mu.Lock()
	defer b.mu.Unlock()
	b.ended = true
	b.wakePending()
	select {
	case <-b.began:
	default:
		close(b.began)
	}
	for w := range b.watchers.all {
		w.mu.Lock()
		if !w.unsynced {
			w.unsynced, w.reached = true, b.revision
			if len(w.queue) > 0 {
				w.reached = w.queue[0].revision - 1
			}
		}
		w.mu.Unlock()
		w.wake.Give()
	}
}

// handleChanges delivers changes. Changes with the same version form one revision, whose number is
// in the head row.
func (b *watchMux) handleChanges(list []Change) error {
	for len(list) > 0 {
		n := 1
		for n < len(list) && list[n].Version == list[0].Version {
			n++
		}
		g, err := b.decodeRevision(list[:n])
		if err != nil {
			return err
		}
		if g != nil {
			b.broadcast(g)
		}
		list = list[n:]
	}
	return nil
}

// errLoaded ends a mux when an import, a restore or a recovery changes the keyspace. Those changes
// are not events. The watchers turn to the history, and find that their revision is compacted.
var errLoaded = errors.New("the contents of the keyspace were replaced")

// decodeRevision converts the rows that one procedure wrote to events. It returns nil if no key
// changed.
func (b *watchMux) decodeRevision(list []Change) (*revisionEvents, error) {
	g := &revisionEvents{}
	first, last := keyspace.KeyRows(b.head, nil, []byte{0})
	for i := range list {
		c := &list[i]
		switch {
		case bytes.Equal(c.Key, b.head):
			h, order, err := keyspace.DecodeRevision(c.Value)
			if err != nil {
				return nil, err
			}
			if h.Loading != 0 || h.Compacted > b.revision {
				return nil, errLoaded
			}
			if h.AuthDigest != b.authDigest {
				return nil, errAuthChanged
			}
			g.revision, g.order = h.Revision, order
		case bytes.Compare(c.Key, first) < 0 || bytes.Compare(c.Key, last) >= 0:
		default:
			e, err := decodeEvent(c.Key[len(first):], c)
			if err != nil {
				return nil, err
			}
			g.events = append(g.events, e)
			g.size += len(c.Key) + len(c.Value) + len(c.Previous)
		}
	}
	if len(g.events) == 0 {
		return nil, nil
	}
	slices.SortFunc(g.events, func(a, b *mvccpb.Event) int {
		return bytes.Compare(a.Kv.Key, b.Kv.Key)
	})
	for _, e := range g.events {
		e.Kv.ModRevision = g.revision
	}
	g.ordered = g.order.Sorted(g.events)
	return g, nil
}

// inOrder returns a part of g.events in transaction order.
func (g *revisionEvents) inOrder(part []*mvccpb.Event) []*mvccpb.Event {
	if len(part) == len(g.ordered) { // sorted once for all watchers
		return g.ordered
	}
	return g.order.Sorted(part)
}

func decodeEvent(key []byte, c *Change) (e *mvccpb.Event, err error) {
	e = &mvccpb.Event{}
	if c.Deleted {
		e.Type, e.Kv = mvccpb.Event_DELETE, &mvccpb.KeyValue{Key: key}
	} else {
		e.Kv, err = keyspace.Decode(key, c.Value)
	}
	if err == nil && c.Previous != nil {
		e.PrevKv, err = keyspace.Decode(key, c.Previous)
	}
	return e, err
}

func (b *watchMux) broadcast(g *revisionEvents) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if g.revision <= b.revision {
		return // the revision predates the start of the mux
	}
	b.s.cfg.Floors.find(b.head).raise(g.revision)
	b.revision = g.revision
	b.wakePending()
	for w := range b.watchers.candidates(g) {
		w.offer(g)
	}
}

package etcd

import (
	"bytes"
	"context"
	"errors"
	"io"
	"slices"
	"sort"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/activity"
	"github.com/flotilla-kv/flotilla/internal/signal"
	"github.com/flotilla-kv/flotilla/server/membudget"
)

const (
	// maxQueueBytes bounds a watcher's queue. A slower watcher catches up from history.
	maxQueueBytes = 4 << 20
	// noWatch is the watch ID in responses that concern no watch, or all of them.
	noWatch = -1
)

type watchStream = grpc.BidiStreamingServer[pb.WatchRequest, pb.WatchResponse]

// watchSession holds the watches of one stream.
type watchSession struct {
	s       *Server
	stream  watchStream
	ctx     context.Context
	cancel  context.CancelFunc // ends the stream
	abort   func(error)        // ends the stream with an error
	head    []byte
	client  *activity.Client // may be nil
	running sync.WaitGroup
	// requests keeps cancellations and progress requests behind the creations that precede them.
	requests *pipeline

	mu                sync.Mutex // also serializes sends
	all               map[int64]*watcher
	next              int64
	progressRequested bool
	progressBlocker   *watcher // the watcher that last held up the progress response; checked first
	closed            bool     // no new watches are accepted
	halfClosed        bool     // the client sends no more requests
	failed            bool     // a watch was cancelled because of an error

	progressDelayed signal.Signal // wakes delayProgress; set once, before that starts
}

// watcher is one watch: a key span and a position in its history.
type watcher struct {
	session      *watchSession
	head         []byte
	id           int64
	key, end     []byte
	filters      []pb.WatchCreateRequest_FilterType
	prev         bool
	fragments    bool
	notify       bool
	created      int64 // the revision when the watch was created
	first        int64 // the start revision
	cancel       context.CancelFunc
	wake         signal.Signal
	from         int64            // next revision to send; owned by the watcher's goroutine
	rate         revisionRate     // owned by the watcher's goroutine
	authDigest   int64            // of the users and roles that allowed the watch; same owner
	claim        *membudget.Claim // for the queue, and for what the watcher fetches
	lastResponse time.Time
	sent         int64 // highest revision sent to the client; guarded by session.mu

	mu       sync.Mutex // acquired after watchMux.mu
	mux      *watchMux
	queue    []*revisionEvents
	queued   int  // bytes in queue
	charged  int  // the watcher's share of those bytes
	reserved int  // the part of claim that is for the queue
	unsynced bool // must catch up from history
	busy     bool // has unsent events
	// reached is the revision up to which the watcher is known to have no unsent events when it
	// leaves a mux. If the watcher matches few events, reached can be far ahead of the from field.
	reached int64
}

// Watch implements pb.WatchServer.
func (s *Server) Watch(stream watchStream) error {
	head, err := s.headOf(stream.Context())
	if err != nil {
		return err
	}
	monitored, err := s.openStream(stream.Context(), head)
	if err != nil {
		return err
	}
	defer monitored.close()
	ctx, cancel := context.WithCancel(stream.Context())
	ws := &watchSession{
		s: s, stream: stream, ctx: ctx, cancel: cancel, head: head, all: map[int64]*watcher{},
		client: s.clientOf(ctx), abort: monitored.interrupt,
	}
	ws.requests = s.newPipeline(ctx, monitored.interrupt)
	defer ws.running.Wait()
	defer ws.requests.close()
	defer ws.end()
	s.running.Go(func() { monitored.interrupt(ws.receive()) }) // ends with the stream
	select {
	case err := <-monitored.ended:
		return err
	case <-s.ctx.Done():
		return rpctypes.ErrGRPCStopped
	case <-ctx.Done():
		return nil
	}
}

// end cancels all watches and prevents new ones.
func (ws *watchSession) end() {
	ws.mu.Lock()
	defer ws.mu.Unlock()
	ws.closed = true
	ws.cancel()
}

// endIfUseless ends a stream whose last watch has failed and on which no other can be created, as
// with the JSON gateway. Patroni ignores the cancel response, and would keep serving its cache from
// before a restore for as long as the stream stayed open. REQUIRES: mu is held.
func (ws *watchSession) endIfUseless() {
	if ws.halfClosed && ws.failed && len(ws.all) == 0 {
		ws.cancel()
	}
}

// receive handles the client's requests. Watches continue after the client half-closes the stream.
func (ws *watchSession) receive() error {
	for {
		r, err := ws.stream.Recv()
		if errors.Is(err, io.EOF) {
			ws.requests.flush()
			ws.mu.Lock()
			ws.halfClosed = true
			ws.endIfUseless()
			ws.mu.Unlock()
			<-ws.ctx.Done()
			return nil
		}
		if err != nil {
			return err
		}
		accepted := true
		switch r := r.RequestUnion.(type) {
		case *pb.WatchRequest_CreateRequest:
			accepted = ws.submitCreation(newWatcher(ws, r.CreateRequest))
		case *pb.WatchRequest_CancelRequest:
			id := r.CancelRequest.GetWatchId()
			accepted = ws.submitInOrder(func() error { return ws.cancelled(id) })
		case *pb.WatchRequest_ProgressRequest:
			accepted = ws.submitInOrder(ws.progress)
		}
		if !accepted {
			return nil
		}
	}
}

// submitInOrder handles a request that does not wait for the leader.
func (ws *watchSession) submitInOrder(handle func() error) (accepted bool) {
	return ws.requests.submit(ws.requests.idle(), func() func() error { return handle })
}

// submitCreation authorizes a watch concurrently with others, and creates it in its turn. The
// watcher's memory counts from now on. If it does not fit, the stream waits for the refusal.
func (ws *watchSession) submitCreation(w *watcher) (accepted bool) {
	idle, full := ws.s.admitIdle(ws.ctx, w.idleBytes())
	accepted = ws.requests.submit(full != nil, func() func() error {
		now, denied := w.authorize(replicaFirst(unmetered(untraced(ws.ctx))))
		return func() error {
			if full != nil { // earlier cancellations may have made room
				idle, full = ws.s.admitIdle(ws.ctx, w.idleBytes())
			}
			return ws.create(w, now, denied, idle, full)
		}
	})
	if !accepted {
		idle.Release()
	}
	return accepted
}

func newWatcher(ws *watchSession, r *pb.WatchCreateRequest) *watcher {
	w := &watcher{
		session: ws, head: ws.head, id: r.WatchId, filters: r.Filters,
		key: shortBound(r.Key), end: shortBound(r.RangeEnd),
		prev: r.PrevKv, fragments: r.Fragment, notify: r.ProgressNotify,
		wake: signal.New(), from: r.StartRevision,
		unsynced: true, // report no progress until the history has been read
	}
	if len(w.key) == 0 {
		w.key = []byte{0}
	}
	return w
}

// idleBytes estimates the watcher's memory. Its watcherGroup may have a copy of the key.
func (w *watcher) idleBytes() int {
	const filterBytes = 4
	return watcherBytes + 2*len(w.key) + len(w.end) + filterBytes*cap(w.filters)
}

// shortBound cuts a bound that is longer than any key, which does not change the keys in its span.
func shortBound(bound []byte) []byte {
	if len(bound) > maxKeyBytes {
		return bytes.Clone(bound[:maxKeyBytes+1])
	}
	return bound
}

// create starts or refuses a watch, given the results of watcher.authorize and Server.admitIdle.
func (ws *watchSession) create(
	w *watcher, now *pb.StatusResponse, denied error, idle *membudget.Watch, full error,
) error {
	demoted := errors.Is(denied, errDemoted)
	if denied != nil && !isDenial(denied) && !demoted {
		idle.Release()
		return denied
	}
	header := ws.s.header(ws.ctx, now.Header)
	if w.from == 0 {
		w.from = header.Revision + 1
	}
	w.created, w.first = header.Revision, w.from
	ws.mu.Lock()
	defer ws.mu.Unlock()
	if ws.closed || ws.requests.failed {
		idle.Release()
		return nil
	}
	refused := ""
	switch {
	case full != nil && ws.s.cfg.Memory.Shedding():
		return sheddingError()
	case full != nil && len(ws.all) == 0: // free the stream too
		return full
	case full != nil:
		refused = status.Convert(full).Message()
	case w.first < 0:
		refused = rpctypes.ErrCompacted.Error()
	case denied != nil:
		refused = denied.Error() // clientv3 recognizes an invalid token by this text
	case len(w.end) > 0 && string(w.end) != "\x00" && bytes.Compare(w.key, w.end) >= 0:
		refused = "mvcc: watcher range is empty"
	case w.id == 0:
		for ws.all[ws.next] != nil {
			ws.next++
		}
		w.id = ws.next
		ws.next++
	case ws.all[w.id] != nil:
		refused = "mvcc: duplicate watch ID provided on the WatchStream"
	}
	if refused != "" {
		idle.Release()
		ws.failed = ws.failed || demoted
		defer ws.endIfUseless()
		return ws.stream.Send(&pb.WatchResponse{
			Header: header, WatchId: noWatch, Created: true, Canceled: true, CancelReason: refused,
		})
	}
	ctx, cancel := context.WithCancel(ws.ctx)
	w.cancel, ws.all[w.id] = cancel, w
	ws.client.AddWatches(1)
	w.claim = ws.s.newClaim(ctx)
	ws.running.Go(func() {
		defer idle.Release()
		defer w.claim.Release()
		defer ws.client.AddWatches(-1)
		w.run(&callMemory{Context: context.WithValue(ctx, openWatchKey{}, true), claim: w.claim})
	})
	return ws.stream.Send(&pb.WatchResponse{Header: header, WatchId: w.id, Created: true})
}

func (ws *watchSession) cancelled(id int64) error {
	ws.mu.Lock()
	defer ws.mu.Unlock()
	w := ws.all[id]
	if w == nil {
		return nil
	}
	delete(ws.all, id)
	h := ws.s.header(ws.ctx, &pb.ResponseHeader{Revision: max(w.created, w.sent, w.complete())})
	w.cancel()
	err := ws.stream.Send(&pb.WatchResponse{Header: h, WatchId: id, Canceled: true})
	if err != nil {
		return err
	}
	return ws.sendProgress() // a progress response may have been waiting for this watch
}

// currentMux returns the watcher's mux, or nil if it has not joined one yet.
func (w *watcher) currentMux() *watchMux {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.mux
}

// offer queues the events of a revision if any of them match.
func (w *watcher) offer(g *revisionEvents) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if g.revision+1 == w.first {
		w.wake.Give() // a progress response may be waiting for this revision
	}
	if w.unsynced || !slices.ContainsFunc(w.part(g), w.wants) {
		return
	}
	w.queue = append(w.queue, g)
	w.queued += g.size
	if w.queued > maxQueueBytes && len(w.queue) > 1 || !w.charge(g) {
		w.unsynced, w.reached = true, w.queue[0].revision-1
		_, reserved := w.takeQueue()
		w.release(reserved)
	}
	w.wake.Give()
}

// charge reserves the memory for a queued revision. Watchers share its events, so the nth of them
// is charged an nth. REQUIRES: w.mu and the mux's mutex are held.
func (w *watcher) charge(g *revisionEvents) bool {
	g.watchers++
	w.charged += g.size / g.watchers
	if more := w.charged - w.reserved; more > membudget.Small {
		if w.claim.TryGrow(more) != nil {
			return false
		}
		w.reserved = w.charged
	}
	return true
}

// takeQueue empties the queue, whose memory the caller must release. REQUIRES: w.mu is held.
func (w *watcher) takeQueue() (queue []*revisionEvents, reserved int) {
	queue, reserved = w.queue, w.reserved
	w.queue, w.queued, w.charged, w.reserved = nil, 0, 0, 0
	return queue, reserved
}

func (w *watcher) release(reserved int) {
	if reserved > 0 {
		w.claim.Add(-reserved)
	}
}

// part returns the events of g that are in the watcher's span.
func (w *watcher) part(g *revisionEvents) []*mvccpb.Event {
	from := sort.Search(len(g.events), func(i int) bool {
		return bytes.Compare(g.events[i].Kv.Key, w.key) >= 0
	})
	rest := g.events[from:]
	return rest[:sort.Search(len(rest), func(i int) bool { return !w.contains(rest[i].Kv.Key) })]
}

func (w *watcher) wants(e *mvccpb.Event) bool {
	filter := pb.WatchCreateRequest_NOPUT
	if e.Type == mvccpb.Event_DELETE {
		filter = pb.WatchCreateRequest_NODELETE
	}
	return w.contains(e.Kv.Key) && !slices.Contains(w.filters, filter)
}

func (w *watcher) skips(e *mvccpb.Event) bool { return !w.wants(e) }

func (w *watcher) contains(key []byte) bool {
	if len(w.end) == 0 {
		return bytes.Equal(w.key, key)
	}
	last := len(w.end) == 1 && w.end[0] == 0 // no upper bound
	return bytes.Compare(w.key, key) <= 0 && (last || bytes.Compare(key, w.end) < 0)
}

// run sends changes until the watch or its stream ends.
func (w *watcher) run(ctx context.Context) {
	var progress <-chan time.Time
	if w.notify {
		ticker := time.NewTicker(w.session.s.cfg.ProgressEvery)
		defer ticker.Stop()
		progress = ticker.C
	}
	defer w.leave()
	if keyspace.FromLostHistory(w.first, w.created) {
		w.fail(ctx, &compactedError{w.created})
		return
	}
	for ctx.Err() == nil {
		if err := w.catchUp(ctx); err != nil {
			w.fail(ctx, err)
			return
		}
		for !w.behind() {
			if err := w.drain(ctx); err != nil {
				w.fail(ctx, err)
				return
			}
			select {
			case <-ctx.Done():
				return
			case <-w.wake:
			case <-progress:
				w.notifyProgress()
			}
		}
		w.leave()
	}
}

func (w *watcher) behind() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.unsynced
}

func (w *watcher) leave() {
	if b := w.currentMux(); b != nil {
		w.session.s.muxes.leave(b, w)
	}
}

// catchUp joins the mux and sends the earlier events from history.
func (w *watcher) catchUp(ctx context.Context) error {
	// A new mux waits for the leader, which the events up to the watch's creation need not do.
	// A watcher that has had a mux must join first, which skips the revisions that it has reached.
	if w.currentMux() == nil && w.session.s.muxes.of(w.head) == nil {
		if err := w.sendUpTo(ctx, w.created); err != nil {
			return err
		}
	}
	upto, err := w.session.s.muxes.join(ctx, w)
	if err == nil {
		err = w.reauthorize(ctx)
	}
	if err != nil {
		return err
	}
	return w.sendUpTo(ctx, upto)
}

// sendUpTo sends events from history until it has passed a revision, which is in the floor.
func (w *watcher) sendUpTo(ctx context.Context, upto int64) error {
	for w.from <= upto {
		resp := &pb.WatchResponse{}
		err := w.session.s.queryWithRetry(ctx, w.head, &pb.WatchCreateRequest{
			Key: w.key, RangeEnd: w.end, StartRevision: w.from, PrevKv: w.prev,
		}, resp)
		switch {
		case err != nil:
			return err
		case resp.CompactRevision > 0:
			return &compactedError{resp.CompactRevision}
		}
		events := slices.DeleteFunc(resp.Events, w.skips)
		if err := w.sendHistory(ctx, resp.Header.Revision, events); err != nil {
			return err
		}
		w.from = resp.Header.Revision + 1
	}
	return nil
}

// queryWithRetry retries a query until it succeeds or ctx ends, so that a watch survives the loss
// of a leader. A query that is cancelled while ctx is live was interrupted by a stopping node.
// Clients must not see that error, because they would abandon the watch instead of resuming it
// elsewhere.
func (s *Server) queryWithRetry(ctx context.Context, head []byte, m, into proto.Message) error {
	return s.retryQuery(ctx, func() error {
		return s.queryKeyspace(replicaFirst(ctx), head, m, into, isCheapQuery(m))
	})
}

func (s *Server) retryQuery(ctx context.Context, query func() error) error {
	for {
		err := query()
		if errors.Is(err, errDemoted) {
			return err
		}
		switch status.Code(err) {
		case codes.Unavailable, codes.ResourceExhausted, codes.DeadlineExceeded, codes.Canceled:
		default:
			return err
		}
		pause := time.NewTimer(retryDelay)
		select {
		case <-pause.C:
		case <-ctx.Done():
			pause.Stop()
			return rpctypes.ErrGRPCCanceled
		case <-s.ctx.Done():
			pause.Stop()
			return rpctypes.ErrGRPCStopped
		}
	}
}

// compactedError ends a watch whose start revision has been compacted.
type compactedError struct{ revision int64 }

func (*compactedError) Error() string { return rpctypes.ErrorDesc(rpctypes.ErrGRPCCompacted) }

// fail cancels the watch and sends the reason to the client.
func (w *watcher) fail(ctx context.Context, err error) {
	ws := w.session
	if ctx.Err() != nil || ws.s.ctx.Err() != nil {
		// the stream is ending; a cancel response would keep the client from resuming the watch
		return
	}
	if needsLogin(err) {
		ws.abort(errLogInAgain)
		return
	}
	if errors.Is(err, errDemoted) {
		ws.abort(errDemoted)
		return
	}
	ws.mu.Lock()
	defer ws.mu.Unlock()
	delete(ws.all, w.id)
	resp := &pb.WatchResponse{
		Header: ws.s.header(ws.ctx, nil), WatchId: w.id, Canceled: true, CancelReason: err.Error(),
	}
	var c *compactedError
	if errors.As(err, &c) {
		resp.CompactRevision, resp.CancelReason = c.revision, "" // etcd sends no cancel reason here
	}
	_ = ws.stream.Send(resp) // a broken stream ends anyway
	_ = ws.sendProgress()
	ws.failed = true
	ws.endIfUseless()
}

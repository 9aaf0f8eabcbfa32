package ranges

import (
	"bytes"
	"errors"
	"slices"
	"sort"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/interval"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// Watch is a watch on a span within one range. It stores only a position, and the caller pulls
// changes with Next at its own pace.
type Watch struct {
	table      *Table
	start, end []byte
	previous   []byte // prefix of the keys for which to include previous values, or empty
	wake       func()
	backup     bool // exempt from the mode
	// follower is set for a watch on dormant ranges (dormant_watch.go), which has no buffer.
	follower atomic.Pointer[dormant.Follower]

	buffer  atomic.Pointer[changeBuffer] // nil until the Raft worker attaches the watch
	refusal atomic.Pointer[kv.Response]
	stopped atomic.Bool

	// Guarded by the buffer's lock. An idle watch has received everything up to the buffer's closed
	// timestamp. Otherwise only Next advances at.
	at        hlc.Timestamp
	limit     hlc.Timestamp // see watch_locks.go
	idle      bool
	confirmed bool
	entry     *interval.Entry[*Watch]
}

// Watch starts watching [req.Key, req.End) for changes after req.Timestamp. wake is called whenever
// Next may have new results after returning none, possibly even before Next returns. It may be
// called from any goroutine, and must not block or call back into the Watch.
func (t *Table) Watch(req *kv.Request, wake func()) *Watch {
	w := &Watch{
		table: t, start: req.Key, end: req.End, previous: req.Value, at: req.Timestamp, wake: wake,
		backup: req.Flags&kv.FlagBackup != 0,
	}
	if canary.On(canary.WatchResumesHigh) {
		w.at++
	}
	t.buffers.watches.Add(1)
	if resp := validateSpan(req); resp != nil {
		w.refuse(resp)
		return w
	}
	// A caller can make up any position, and adopting a future one would expire keys early. The
	// client retries until the clock has reached it. It never waits for a position from its own
	// responses, because its frames carry a stamp at or above those.
	if req.Timestamp.Wall() > max(t.cfg.Clock.Peek().Wall(), t.cfg.Physical.Wall()) {
		w.refuse(t.versionError(req.Timestamp, hlc.ErrTooFarAhead))
		return w
	}
	// Advance the logical clock, so that all later writes are above the watch's position.
	if err := t.cfg.Clock.Update(req.Timestamp); err != nil {
		w.refuse(t.versionError(req.Timestamp, err))
		return w
	}
	t.routeWatch(w)
	return w
}

func (t *Table) routeWatch(w *Watch) {
	r, e := t.peek(w.start, false)
	switch {
	case e != nil:
		t.cfg.Scan(func() { t.watchDormant(w) })
	case r == nil:
		w.refuse(t.wrongRange(w.start, w.end))
	case !r.awaitLeader(func() { t.routeWatch(w) }):
		if err := r.enqueue(multiraft.TaskFunc(func() { r.attach(w) }), 0); err != nil {
			w.refuse(r.enqueueError(err))
		}
	}
}

// refuse ends a watch that is not attached to a buffer.
func (w *Watch) refuse(resp *kv.Response) {
	w.refusal.Store(resp)
	w.wake()
}

// confirmedRefusal delays a refusal by the mode, since a deposed leader may have missed a change.
type confirmedRefusal struct {
	r    *Replica
	w    *Watch
	resp *kv.Response
}

// ReadReady refuses the watch if leadership is confirmed, and redirects it otherwise.
func (c *confirmedRefusal) ReadReady(err error) {
	if err != nil {
		c.resp = c.r.readError(err)
	}
	c.w.refuse(c.resp)
}

// attach adds a watch to the range's change buffer, creating the buffer if necessary. It runs on
// the Raft worker.
func (r *Replica) attach(w *Watch) {
	s := r.state.Load()
	if !s.leads() || s.frozen() || !s.desc.HoldsSpan(w.start, w.end) {
		w.refuse(r.redirectWatch(w))
		return
	}
	if resp := w.refuseByMode(s); resp != nil {
		r.confirm(0, &confirmedRefusal{r: r, w: w, resp: resp})
		return
	}
	// Whether a position is too old must not depend on a watch that has already ended.
	if t := r.changes; t != nil && w.at < s.thresholdBefore(w.end) {
		if watched, _ := t.isWatched(); !watched {
			r.closeChanges()
		}
	}
	if r.changes == nil {
		r.changes = newChangeBuffer(r, s)
	}
	t := r.changes
	if w.at < t.oldest || w.outlivedKeyspace(s.desc) {
		w.refuse(belowThreshold())
		return
	}
	t.mu.Lock()
	t.setLimit(w)
	w.entry = t.watches.Add(w.start, w.end, w)
	t.mu.Unlock()
	w.buffer.Store(t)
	if w.stopped.Load() {
		t.detach(w)
		return
	}
	w.wake()
}

// redirectWatch returns the response that tells the client where to resume a watch.
func (r *Replica) redirectWatch(w *Watch) *kv.Response {
	if s := r.state.Load(); !s.destroyed && s.desc.HoldsSpan(w.start, w.end) {
		return r.notLeader(false)
	}
	if _, e := r.table.peek(w.start, false); e != nil {
		return &kv.Response{Code: kv.CodeUnavailable} // it has gone to sleep; the route still holds
	}
	return r.table.wrongRange(w.start, w.end)
}

func (w *Watch) holds(key []byte) bool {
	return bytes.Compare(w.start, key) <= 0 && bytes.Compare(key, w.end) < 0
}

// Stop ends the watch. It must be called only once, from any goroutine.
func (w *Watch) Stop() {
	w.table.buffers.watches.Add(-1)
	w.stopped.Store(true)
	if f := w.follower.Load(); f != nil {
		f.Stop()
	}
	if t := w.buffer.Load(); t != nil {
		t.detach(w)
	}
}

// detach removes a watch. After the last one, maintenance closes the buffer (closeUnwatched).
func (t *changeBuffer) detach(w *Watch) {
	t.mu.Lock()
	if t.ended {
		t.mu.Unlock()
		return
	}
	t.watches.Remove(w.entry)
	t.early = slices.DeleteFunc(t.early, func(o *Watch) bool { return o == w })
	last := t.watches.Len() == 0
	if last {
		t.unwatched = w.table.cfg.Physical.Monotonic()
	}
	t.mu.Unlock()
	if last {
		w.table.revisit(t.r.id)
	}
}

func wake(list []*Watch) {
	for _, w := range list {
		w.wake()
	}
}

// Next returns the watch's next response (proto/kv/watch.go), with at most maxBytes of changes
// unless a single version is larger. If nothing is available, it returns nil and wake is called
// later. Any code other than OK ends the watch. Next may read from disk and must not be called
// concurrently.
func (w *Watch) Next(maxBytes int) *kv.Response {
	resp := w.next(maxBytes)
	if len(w.previous) > 0 && resp != nil && len(resp.Rows) > 0 {
		return w.withPrevious(resp, maxBytes)
	}
	return resp
}

func (w *Watch) next(maxBytes int) *kv.Response {
	if resp := w.refusal.Load(); resp != nil {
		return resp
	}
	t := w.buffer.Load()
	if t == nil {
		if w.follower.Load() != nil {
			return w.nextDormant()
		}
		return nil
	}
	t.mu.Lock()
	if t.ended {
		at := w.at
		t.mu.Unlock()
		resp := *t.r.redirectWatch(w)
		if t.r.leadsIn(t.term) { // the bounds changed, so send the new ones
			resp = *w.table.wrongRange(w.start, w.end)
		}
		resp.Timestamp = at
		return &resp
	}
	if !w.confirmed {
		w.confirmed = true
		at := w.at
		t.mu.Unlock()
		return &kv.Response{Timestamp: at}
	}
	if w.at < min(t.start, w.limit) {
		return t.catchUp(w, maxBytes) // catchUp releases t.mu
	}
	defer t.mu.Unlock()
	resp := t.read(w, maxBytes)
	w.idle = w.at >= t.closedFor(w)
	if len(resp.Rows) == 0 {
		return nil
	}
	return resp
}

// read returns the watch's next changes from the ring.
func (t *changeBuffer) read(w *Watch, maxBytes int) *kv.Response {
	resp, size := &kv.Response{}, 0
	from := sort.Search(len(t.ring), func(i int) bool { return t.ring[i].Timestamp > w.at })
	t.used = t.r.table.buffers.clock.Add(1)
	for i := from; i < len(t.ring) && t.ring[i].Timestamp <= w.limit; i++ {
		c := &t.ring[i]
		if i > from && c.Timestamp != t.ring[i-1].Timestamp && size >= maxBytes {
			w.at = t.ring[i-1].Timestamp
			resp.Timestamp = w.at
			return resp
		}
		if w.holds(c.Key) {
			size += c.Bytes()
			addChange(resp, c)
		}
	}
	w.at = max(w.at, t.closedFor(w))
	resp.Timestamp = w.at
	return resp
}

func addChange(resp *kv.Response, c *mvcc.Change) {
	if c.Deleted {
		resp.MarkDeleted(len(resp.Rows))
	}
	resp.Rows = append(resp.Rows, kv.KeyValue{
		Key: c.Key, Value: c.Value, Version: c.Timestamp, Expiry: c.Expiry, Marks: c.Marks,
	})
}

// catchUp reads changes older than the ring from the store, once the closed timestamp has reached
// the buffer's start. The caller holds the lock, and catchUp releases it.
func (t *changeBuffer) catchUp(w *Watch, maxBytes int) *kv.Response {
	upto := t.closedFor(w)
	if t.closed < t.start {
		t.early = append(t.early, w)
		t.mu.Unlock()
		if now, err := w.table.cfg.Clock.Now(); err == nil {
			t.closeIdle(now)
		}
		return nil
	}
	t.mu.Unlock()
	w.table.buffers.catchUps.Add(1)
	before := t.r.state.Load()
	page := &mvcc.ChangePage{Start: w.start, End: w.end, MaxBytes: maxBytes, Reached: w.at}
	err := t.fill(page, upto)
	if err == nil {
		err = w.load(page)
	}
	now, there := t.r.afterOpen()
	switch {
	case !there || now.grown != before.grown || !now.desc.HoldsSpan(w.start, w.end):
		return t.r.redirectWatch(w)
	case w.at < now.thresholdBefore(w.end):
		return belowThreshold()
	case errors.Is(err, errBufferClosed):
		return w.next(maxBytes) // the buffer is closed, so next returns a redirect
	case err != nil:
		return internalError(err)
	}
	resp := &kv.Response{Timestamp: page.Reached}
	for i := range page.Changes {
		addChange(resp, &page.Changes[i])
	}
	t.mu.Lock()
	w.at = page.Reached
	t.mu.Unlock()
	return resp
}

func (w *Watch) load(page *mvcc.ChangePage) error {
	w.table.buffers.loadSlots <- struct{}{}
	defer func() { <-w.table.buffers.loadSlots }()
	it, err := mvcc.NewIterator(w.table.cfg.Store.State().DB(), w.start, w.end)
	if err != nil {
		return err
	}
	return errors.Join(page.Load(it), it.Close())
}

// Positions returns, for each watch, the timestamp up to which Next has returned every change, or 0
// if changes are pending. It tries to advance the closed timestamp to the current time, which it
// returns as now, so most positions equal now.
func (t *Table) Positions(watches []*Watch) (at []hlc.Timestamp, now hlc.Timestamp, err error) {
	if now, err = t.cfg.Clock.Now(); err != nil {
		return nil, 0, err
	}
	at = make([]hlc.Timestamp, len(watches))
	follows := false
	for i, w := range watches {
		if l := w.buffer.Load(); l != nil {
			at[i] = l.position(w, now)
		} else if f := w.follower.Load(); f != nil {
			at[i], follows = w.dormantPosition(f, now), true
		}
	}
	if follows {
		t.dormancy.marks.Advance() // for the next call
	}
	return at, now, nil
}

func (t *changeBuffer) position(w *Watch, now hlc.Timestamp) hlc.Timestamp {
	t.mu.Lock()
	if w.idle && t.closed < now && t.tried != now {
		t.tried = now
		t.mu.Unlock()
		t.closeIdle(now)
		t.mu.Lock()
	}
	defer t.mu.Unlock()
	if !w.idle || t.ended {
		return 0
	}
	return max(w.at, t.closedFor(w))
}

// WatchStats summarizes the watches on a node.
type WatchStats struct {
	Watches, Tails int
	Bytes          int64         // total size of all change buffers
	CatchUps       uint64        // pages read from the store
	Behind         time.Duration // lag of the slowest watch
}

// Watches returns the current watch statistics. It is safe for concurrent use.
func (t *Table) Watches() WatchStats {
	all := t.buffers.list()
	s := WatchStats{
		Watches: int(t.buffers.watches.Load()), Tails: len(all), Bytes: t.buffers.bytes.Load(),
		CatchUps: t.buffers.catchUps.Load(),
	}
	wall := t.cfg.Physical.Wall()
	for _, l := range all {
		l.mu.Lock()
		l.watches.All(func(w *Watch) {
			if !w.idle {
				late := time.Duration(wall-w.at.Wall()) * time.Millisecond
				s.Behind = max(s.Behind, late)
			}
		})
		l.mu.Unlock()
	}
	return s
}

// maxPreviousBytes bounds the previous values of one response. A single version, such as the
// deletion of a prefix, may replace far more than a node can hold in memory.
const maxPreviousBytes = 4 << 20

// withPrevious returns a response in which each change is followed by the value that it replaced
// (proto/kv/watch.go). The values are read on demand, so they add no cost to writes. If they
// overflow the response, it ends at an earlier version and the watch rewinds.
//
// Previous values are optional, so they are omitted if a read fails or the range's data may have
// changed. The client then queries for them and receives any error.
func (w *Watch) withPrevious(changes *kv.Response, maxBytes int) *kv.Response {
	t := w.buffer.Load()
	before := t.r.state.Load()
	it, err := mvcc.NewIterator(w.table.cfg.Store.State().DB(), w.start, w.end)
	if err != nil {
		return changes
	}
	defer func() { _ = it.Close() }() // Get has already reported any iterator error
	now, there := t.r.afterOpen()
	if !there || now.grown != before.grown || !now.desc.HoldsSpan(w.start, w.end) {
		return changes
	}
	resp := &kv.Response{Timestamp: changes.Timestamp}
	size, room := 0, maxPreviousBytes
	for i, row := range changes.Rows {
		if i > 0 && (size >= maxBytes || room <= 0) && row.Version != changes.Rows[i-1].Version {
			resp.Timestamp = changes.Rows[i-1].Version
			t.mu.Lock()
			w.at, w.idle = resp.Timestamp, false
			t.mu.Unlock()
			break
		}
		if changes.Deleted(i) {
			resp.MarkDeleted(len(resp.Rows))
		}
		resp.Rows = append(resp.Rows, row)
		size += kv.ChangeBytes(&row)
		// GC keeps the predecessor of any version above the threshold.
		if room <= 0 || row.Version <= now.threshold || !bytes.HasPrefix(row.Key, w.previous) {
			continue
		}
		v, found, err := it.Get(row.Key, row.Version-1)
		if err != nil {
			room = 0
		} else if found {
			previous := kv.KeyValue{Value: bytes.Clone(v.Value)}
			resp.Rows = append(resp.Rows, previous)
			size += kv.ChangeBytes(&previous)
			room -= kv.ChangeBytes(&previous)
		}
	}
	return resp
}

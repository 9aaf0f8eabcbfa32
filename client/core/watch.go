package core

import (
	"bytes"
	"cmp"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Watches across ranges and leader changes.
//
// A watch has one segment per range in its span. Each segment subscribes at its range's leader
// (proto/kv/watch.go) and tracks the version up to which it has received everything. When the
// leader or the range changes, or the node fails, the segment resumes after that version at the
// next leader. This single recovery path neither loses nor duplicates changes. A segment finds its
// leader with an ordinary one-key scan, and so shares the leader discovery in gate.go.
//
// Changes are delivered in version order across all ranges: one segment's changes are buffered
// until all other segments have passed their version. Idle ranges send nothing, so the core polls
// nodes for progress (feed.go). This also brings together the changes of a transaction, which share
// one version across ranges.

// Watch is a watch on a span of internal keys. The core owns it from StartWatch until StopWatch.
type Watch struct {
	Start, End []byte
	// After is the version after which changes are delivered. If it is 0, the watch starts at the
	// current time, which the first batch reports as its version.
	After hlc.Timestamp
	// Validate, if set, checks After for the cluster with this ID. The driver calls it, and does
	// not start the watch after an error.
	Validate func(cluster uint64) error
	// Progress is for the driver, which passes on its requests to RequestProgress.
	Progress any
	// Unordered delivers changes as they arrive, ordered only per key. A batch's Version is then a
	// lower bound: everything up to it has been delivered, and possibly some later changes.
	Unordered bool
	// PreviousPrefix, if not empty, requests Change.Previous for keys with this prefix.
	PreviousPrefix []byte
	// Prompt makes the core poll the span's leaders several times per second, so that the watch
	// fails over from a hung leader about as fast as calls do. It is meant for the few watches that
	// feed many downstream watchers.
	Prompt bool
	// Backup makes an unordered watch suit a backup agent, which needs every resolved timestamp and
	// a low cost per change. The span may hold any replicated keys, and only administrators may
	// watch it. Every advance of the version is delivered; watch_backup.go says how often that is.
	// The changes in a batch are not sorted.
	Backup bool
	// Idle, if set for a backup watch, reports whether its owner can wait for the next advance. It
	// must not block or call the core.
	Idle func() bool
	// Hurried polls for a backup watch as often as if a change were always waiting. It is for an
	// owner that waits for several advances and then exits.
	Hurried bool
	// WithLocks includes the keys of locks, as Backup does, or a span that is kv.WithinLock.
	WithLocks bool
	// User is whom a node holds the watch for; see kv.Request.SetUser.
	User string
	// Window, if not 0, replaces watchWindow.
	Window int
	// Reserve, if set, is called with the bytes that the watch holds, including the batch that was
	// taken last. If it refuses an increase, the watch fails. It must not block or call the core.
	Reserve func(bytes int) bool
	// MaxBytes, if not 0, makes an ordered watch with Reserve drop its latest changes above that
	// size, and fetch them again later.
	MaxBytes int
	// Changed is called when TakeWatch has a result. It must not block or call the core.
	Changed func()
	// Trace, if set, records the searches for the leaders.
	Trace *Trace

	segments []*segment    // sorted by key; together they cover the span
	taken    hlc.Timestamp // TakeWatch has returned all changes at or below this version
	takenAt  time.Duration // when the last batch was taken; 0 before the first
	failure  *kv.Response  // why the watch ended
	stopped  bool
	dirty    bool // the watch must be checked at the end of the step

	reserved, lent int // the last argument of Reserve, and the part of it that was taken

	requested progressRequests // see watch_progress.go

	joinedAt time.Duration // when its segments were last merged

	// A span may have thousands of segments, too many to scan for each response. Two segments are
	// cached instead, and the full scan is repeated only when their state changes.
	last    *segment      // the segment that is furthest behind
	lowest  hlc.Timestamp // last.at when it was cached
	unknown *segment      // a segment whose subscription is unconfirmed
	highest hlc.Timestamp // highest version received
	next    hlc.Timestamp // lowest buffered version, or hlc.MaxTimestamp
	// holding includes all segments with buffered changes, in the order of their first ones.
	holding []*segment
}

// Segments returns the number of ranges that the watch follows. Changed may call it.
func (w *Watch) Segments() int { return len(w.segments) }

// Change is a write to or deletion of one key.
type Change struct {
	kv.KeyValue
	Deleted bool
	// Previous is the value that the change replaced. It is nil if there was none, or if the node
	// did not send it (proto/kv/watch.go).
	Previous []byte
}

// bytes returns the change's size for flow control, computed as the node does.
func (c *Change) bytes() int {
	n := kv.ChangeBytes(&c.KeyValue)
	if c.Previous != nil {
		n += kv.ChangeBytes(&kv.KeyValue{Value: c.Previous})
	}
	return n
}

// Batch is one delivery of a watch. It contains complete versions, in order.
type Batch struct {
	Version hlc.Timestamp // everything up to this version has been delivered; resume after it
	Changes []Change
}

const (
	// watchWindow limits the bytes of keys and values that a watch buffers. It can be exceeded by
	// one version, and by minSegmentWindow per segment.
	watchWindow      = 32 << 20
	minSegmentWindow = 64 << 10
	maxSegmentWindow = 4 << 20
	// progressEvery is how often an idle watch delivers an empty batch, so that its version stays
	// recent enough to resume from.
	progressEvery = 5 * time.Second
)

// segment is the part of a watch that lies in one range, or in adjacent dormant ranges.
type segment struct {
	alarm      // the end of a backoff
	watch      *Watch
	start, end []byte
	at         hlc.Timestamp // all changes at or below this version have arrived
	held       []Change      // received but not yet taken, in order
	parts      []Change      // changes of a multi-part response that is still incomplete

	id     uint64 // subscription ID at the node; 0 if not subscribed
	feed   *feed
	window int  // limit on bytes that the node has sent but TakeWatch has not returned yet
	used   int  // bytes consumed since the node was last granted flow-control credit
	bytes  int  // size of held
	joined bool // the node has confirmed the subscription
	inside bool // when the segment was last routed, its range began before it

	// See watch_dormant.go.
	ranges  int           // how many ranges the subscription spans, at most
	dormant bool          // dormant replicas serve the subscription
	changed hlc.Timestamp // the version of the last change that has arrived
	grown   bool          // the subscription is the result of a join
	apart   time.Duration // until then, it does not join its predecessor

	call    *Call         // the leader search in progress
	misses  int           // consecutive failed subscriptions
	checked time.Duration // when a lagging segment last searched for its leader
}

// watching holds the core's watch state.
type watching struct {
	segments map[uint64]*segment // by subscription ID
	feeds    map[ids.NodeID]*feed
	dirty    []*Watch
	// The highest version in a progress request, and the highest that clocks were collected for.
	requested, collectedFor hlc.Timestamp
}

// StartWatch starts a watch.
func (c *Core) StartWatch(now time.Duration, w *Watch) {
	c.now = now
	if c.watching.segments == nil {
		c.watching.segments, c.watching.feeds = map[uint64]*segment{}, map[ids.NodeID]*feed{}
	}
	w.taken, w.next = w.After, hlc.MaxTimestamp
	p := c.newSegment(w, w.Start, w.End, w.After)
	w.segments = []*segment{p}
	if w.After == 0 {
		c.findLeader(now, p) // the watch starts at the clock stamp of the response
	} else {
		c.route(now, p)
	}
	c.finish(now)
}

// StopWatch ends a watch. It does nothing if the watch has ended.
func (c *Core) StopWatch(now time.Duration, w *Watch) {
	c.now = now
	c.stopWatch(now, w)
	c.finish(now)
}

func (c *Core) stopWatch(now time.Duration, w *Watch) {
	if w.stopped {
		return
	}
	w.stopped = true
	for _, p := range w.segments {
		c.timers.disarm(&p.alarm)
		c.unsubscribe(p, true)
		if p.call != nil && !p.call.op.ended {
			c.giveUp(&p.call.op)
		}
	}
	w.segments, w.holding = nil, nil
	// No later watch replaces this one in the feed of a node that has been removed.
	for _, f := range c.watching.feeds {
		if f.backup == w {
			f.backup = nil
		}
	}
}

// failWatch ends a watch with a response that TakeWatch returns.
func (c *Core) failWatch(now time.Duration, w *Watch, r *kv.Response) {
	if !w.stopped {
		copied := *r
		w.failure = &copied
		c.stopWatch(now, w)
		w.Changed()
	}
}

func (c *Core) newSegment(w *Watch, start, end []byte, at hlc.Timestamp) *segment {
	c.nextOrder++
	p := &segment{watch: w, start: start, end: end, at: at}
	p.alarm = alarm{order: c.nextOrder, index: notArmed}
	p.run = func(now time.Duration) { c.route(now, p) }
	return p
}

// route subscribes a segment at its range's leader, splitting off any part that lies in other
// ranges.
func (c *Core) route(now time.Duration, p *segment) {
	for !p.watch.stopped && p.call == nil {
		e := c.cache.find(p.start, false)
		if e == nil || e.suspect {
			c.findLeader(now, p)
			return
		}
		if e.leader == 0 || !c.healthy(now, e.leader) {
			end := e.end()
			if p.id == 0 {
				end = c.reach(p, e, 0) // one search serves a run of dormant ranges
			}
			if p.id != 0 || p.at == 0 || bytes.Compare(end, p.end) >= 0 {
				c.findLeader(now, p)
				return
			}
			rest := c.splitSegment(p, end) // so that the later ranges do not wait for this one
			c.findLeader(now, p)
			p = rest
			continue
		}
		p.inside = !bytes.Equal(p.start, e.start)
		if p.id != 0 && p.feed.node == e.leader {
			return
		}
		c.unsubscribe(p, true)
		end := c.reach(p, e, e.leader)
		if bytes.Compare(end, p.end) >= 0 {
			c.subscribe(now, p, e.leader)
			return
		}
		rest := c.splitSegment(p, end)
		c.subscribe(now, p, e.leader)
		p = rest
	}
}

// splitSegment ends an unsubscribed segment at a key, and returns a new one for the rest.
func (c *Core) splitSegment(p *segment, at []byte) *segment {
	rest := c.newSegment(p.watch, at, p.end, p.at)
	p.end, rest.changed = at, p.changed
	i, _ := slices.BinarySearchFunc(p.watch.segments, p.start,
		func(q *segment, key []byte) int { return bytes.Compare(q.start, key) })
	p.watch.segments = slices.Insert(p.watch.segments, i+1, rest)
	return rest
}

// findLeader finds a segment's leader with an ordinary call.
func (c *Core) findLeader(now time.Duration, p *segment) {
	call := &Call{Request: kv.Request{
		Verb: kv.VerbScan, Flags: kv.FlagKeysOnly, Limit: 1,
		Key: p.start, End: append(bytes.Clone(p.start), 0),
	}}
	if len(p.watch.segments) > 1 { // the span has outgrown an ordinary lookup
		call.spanEnd = p.end
	}
	switch {
	case p.watch.Backup:
		// An export works for any key, in any mode, and also if a keyspace is gone.
		call.Request.Verb = kv.VerbExport
	case kv.IsKeyspaceHead(p.start):
		call.Request = kv.Request{Verb: kv.VerbAsk, Key: p.start, Limit: kv.ShortQuery}
	}
	call.Done = func(r *kv.Response) {
		p.call = nil
		switch {
		case p.watch.stopped:
		case r.Code != kv.CodeOK:
			c.failWatch(c.now, p.watch, r)
		default:
			if p.at == 0 {
				p.at, p.watch.taken = c.stamp, c.stamp
			}
			c.route(c.now, p)
		}
		c.finish(c.now)
	}
	p.call, call.forWatch, call.Trace = call, true, p.watch.Trace
	c.begin(now, call)
}

// subscribe starts watching a segment at node n.
func (c *Core) subscribe(now time.Duration, p *segment, n ids.NodeID) {
	c.nextID++
	p.id, p.feed, p.joined, p.dormant = c.nextID, c.feed(n), false, false
	p.feed.segments[p.id], p.feed.sorted, p.grown = p, nil, false
	if p.watch.Prompt {
		p.feed.prompt++
	}
	c.watching.segments[p.id] = p
	p.window, p.used = p.watch.share(), 0
	if p.watch.takenAt == 0 && len(p.watch.segments) > 1 {
		p.window = minSegmentWindow // the number of segments is not known yet
	}
	room := max(p.window-p.bytes, 1) // buffered changes count against the window
	flags := uint8(kv.WatchFlags)
	if p.watch.After == 0 && p.watch.takenAt == 0 {
		flags |= kv.FlagNewWatch
	}
	if p.watch.Backup {
		flags, p.feed.backup = flags|kv.FlagBackup, p.watch
	}
	request := &kv.Request{
		ID: p.id, Verb: kv.VerbWatch, Key: p.start, End: p.end, Timestamp: p.at,
		Limit: kv.CreditLimit(room), Flags: flags, Value: p.watch.PreviousPrefix,
	}
	request.SetUser(p.watch.User)
	c.sendWatch(now, p.feed, request)
}

// share returns each segment's share of the watch's window.
func (w *Watch) share() int {
	return min(max(cmp.Or(w.Window, watchWindow)/len(w.segments), minSegmentWindow),
		maxSegmentWindow)
}

// unsubscribe ends a segment's subscription, and notifies the node if tell is set.
func (c *Core) unsubscribe(p *segment, tell bool) {
	if p.id == 0 {
		return
	}
	delete(c.watching.segments, p.id)
	delete(p.feed.segments, p.id)
	p.feed.sorted = nil
	if p.watch.Prompt {
		p.feed.prompt--
	}
	if tell {
		c.sendWatch(c.now, p.feed, &kv.Request{ID: p.id, Verb: kv.VerbWatchEnd})
	}
	for i := 0; i < len(p.parts) && p.watch.Reserve != nil; i++ {
		p.watch.reserved -= p.parts[i].bytes()
	}
	p.id, p.feed, p.parts = 0, nil, nil
}

package core

import (
	"bytes"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// How a watch follows a span over ranges and leaders.
//
// A watch has one piece for each range of its span. A piece is watched at the leader of its range
// (proto/kv/watch.go), and knows up to which version everything has arrived. When the leader
// loses the range, or the range changes, or the node dies, the piece goes on at the next leader,
// after that version. So nothing is lost and nothing comes twice, and there is only one way to
// continue. To find a leader the piece begins an ordinary call, a scan of one key: so it takes
// part in everything by which calls find leaders (gate.go).
//
// Changes are delivered in the order of their versions over all ranges: those of a piece are held
// back until all other pieces have passed their version. Where nothing happens nothing arrives, so
// the core asks the nodes how far they are (feed.go). This also joins the changes of a transaction,
// which have one version in several ranges.

// Watch is a watch of a user. Its keys are internal keys. The core owns it from StartWatch until
// StopWatch.
type Watch struct {
	Start, End []byte
	// After is the version after which changes are wanted. 0: what is written from now on, which
	// means after the version of the first batch.
	After hlc.Timestamp
	// Unordered delivers changes as they arrive, in order for each key only. Then Version of a
	// batch is a version up to which everything was delivered, and some changes above it were, too.
	Unordered bool
	// PreviousPrefix requests Change.Previous for the keys with this prefix; empty: for none.
	PreviousPrefix []byte
	// Prompt checks the leaders of the span several times a second, so that the watch leaves one
	// that hangs about as fast as calls do. It is for the few watches that serve many others.
	Prompt bool
	// Changed is called when TakeWatch has something. It must not block or call the core.
	Changed func()

	pieces  []*piece      // by their keys; together they are the span
	taken   hlc.Timestamp // everything at or below was taken
	toldAt  time.Duration // when the last batch was taken; 0: none was
	failure *kv.Response  // ends the watch
	stopped bool
	dirty   bool // the core looks at it at the end of the step

	joinedAt time.Duration // when its pieces were last joined

	// A span may have many thousand pieces, so a response must not cost a look at all of them.
	// These two pieces answer for the others, as long as they are as they were.
	last    *piece        // none is further behind
	lowest  hlc.Timestamp // how far last is
	unknown *piece        // its node has not answered
	highest hlc.Timestamp // version that has arrived
	next    hlc.Timestamp // the lowest version that is held; hlc.MaxTimestamp: none is
}

// Change is a change of a key.
type Change struct {
	kv.KeyValue
	Deleted bool
	// Previous is the value that the change replaced. It is nil if there was none, or if the node
	// did not send it (proto/kv/watch.go).
	Previous []byte
}

// bytes returns what the change counts against the window of its piece, as the node counts it.
func (c *Change) bytes() int {
	n := kv.ChangeBytes(&c.KeyValue)
	if c.Previous != nil {
		n += kv.ChangeBytes(&kv.KeyValue{Value: c.Previous})
	}
	return n
}

// Batch is what a watch has delivered: whole versions, in order.
type Batch struct {
	Version hlc.Timestamp // everything up to here was delivered: resume after it
	Changes []Change
}

const (
	// watchWindow bounds what a watch holds in memory, in bytes of keys and values, but for one
	// version and for minPieceWindow of each piece.
	watchWindow    = 32 << 20
	minPieceWindow = 64 << 10
	maxPieceWindow = 4 << 20
	// progressEvery is how often a watch delivers a batch without changes, if there are none. So
	// its version does not become too old to resume with.
	progressEvery = 5 * time.Second
)

// piece is the part of a watch in one range.
type piece struct {
	alarm      // the end of a pause
	watch      *Watch
	start, end []byte
	at         hlc.Timestamp // everything at or below has arrived
	held       []Change      // arrived and not taken, in order
	parts      []Change      // of a response whose last part has not arrived

	id     uint64 // of the watch at the node; 0: there is none
	feed   *feed  // of the node
	window int    // bytes that the node may send and the user has not taken
	used   int    // taken, and not yet allowed again
	bytes  int    // of held
	joined bool   // the node has answered: it watches

	call    *Call         // looks for the leader
	misses  int           // watches that failed since the last one that did not
	since   time.Duration // when the node refused the stream; 0: it did not
	checked time.Duration // when the leader was last looked for, although there was one
}

// watching is the part of the core for watches.
type watching struct {
	pieces map[uint64]*piece // by id
	feeds  map[ids.NodeID]*feed
	dirty  []*Watch
}

// StartWatch starts a watch.
func (c *Core) StartWatch(now time.Duration, w *Watch) {
	c.now = now
	if c.watching.pieces == nil {
		c.watching.pieces, c.watching.feeds = map[uint64]*piece{}, map[ids.NodeID]*feed{}
	}
	w.taken, w.next = w.After, hlc.MaxTimestamp
	p := c.newPiece(w, w.Start, w.End, w.After)
	w.pieces = []*piece{p}
	if w.After == 0 {
		c.knock(now, p) // its answer carries a fresh stamp, after which the watch begins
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
	for _, p := range w.pieces {
		c.timers.disarm(&p.alarm)
		c.leave(p, true)
		if p.call != nil && !p.call.op.ended {
			c.giveUp(&p.call.op)
		}
	}
	w.pieces = nil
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

func (c *Core) newPiece(w *Watch, start, end []byte, at hlc.Timestamp) *piece {
	c.nextOrder++
	p := &piece{watch: w, start: start, end: end, at: at}
	p.alarm = alarm{order: c.nextOrder, index: notArmed}
	p.run = func(now time.Duration) { c.route(now, p) }
	return p
}

// route watches a piece at the leader of its range. What lies in other ranges becomes a piece of
// its own.
func (c *Core) route(now time.Duration, p *piece) {
	for !p.watch.stopped && p.call == nil {
		e := c.cache.find(p.start, false)
		if e == nil || e.suspect || e.leader == 0 || !c.healthy(now, e.leader) {
			c.knock(now, p)
			return
		}
		if p.id != 0 && p.feed.node == e.leader {
			return
		}
		c.leave(p, true)
		if bytes.Compare(e.end(), p.end) >= 0 {
			c.subscribe(now, p, e.leader)
			return
		}
		rest := c.newPiece(p.watch, e.end(), p.end, p.at)
		p.end = e.end()
		i := slices.Index(p.watch.pieces, p)
		p.watch.pieces = slices.Insert(p.watch.pieces, i+1, rest)
		c.subscribe(now, p, e.leader)
		p = rest
	}
}

// knock finds the leader of a piece by an ordinary call.
func (c *Core) knock(now time.Duration, p *piece) {
	call := &Call{Request: kv.Request{
		Verb: kv.VerbScan, Flags: kv.FlagKeysOnly, Limit: 1,
		Key: p.start, End: append(bytes.Clone(p.start), 0),
	}}
	if kv.IsKeyspaceHead(p.start) { // which nothing scans
		call.Request = kv.Request{Verb: kv.VerbAsk, Key: p.start, Limit: 1}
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
	p.call = call
	c.begin(now, call)
}

// subscribe begins the watch of a piece at a node.
func (c *Core) subscribe(now time.Duration, p *piece, n ids.NodeID) {
	c.nextID++
	p.id, p.feed, p.joined = c.nextID, c.feed(n), false
	p.feed.pieces[p.id] = p
	if p.watch.Prompt {
		p.feed.prompt++
	}
	c.watching.pieces[p.id] = p
	p.window, p.used = p.watch.share(), 0
	if p.watch.toldAt == 0 && len(p.watch.pieces) > 1 {
		p.window = minPieceWindow // how many there are is not known yet
	}
	room := max(p.window-p.bytes, 1) // what is held was allowed before
	c.sendWatch(now, p.feed, &kv.Request{
		ID: p.id, Verb: kv.VerbWatch, Key: p.start, End: p.end, Timestamp: p.at,
		Limit: uint32(room), Flags: kv.FlagParts, Value: p.watch.PreviousPrefix,
	})
}

// share returns the window that is due to each piece.
func (w *Watch) share() int {
	return min(max(watchWindow/len(w.pieces), minPieceWindow), maxPieceWindow)
}

// leave ends the watch of a piece at its node. tell: the node does not know.
func (c *Core) leave(p *piece, tell bool) {
	if p.id == 0 {
		return
	}
	delete(c.watching.pieces, p.id)
	delete(p.feed.pieces, p.id)
	if p.watch.Prompt {
		p.feed.prompt--
	}
	if tell {
		c.sendWatch(c.now, p.feed, &kv.Request{ID: p.id, Verb: kv.VerbWatchEnd})
	}
	p.id, p.feed, p.parts = 0, nil, nil
}

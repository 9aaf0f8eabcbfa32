package core

import (
	"bytes"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A feed is the watch stream of a node. The core asks the node now and then how far all its
// watches are, and at once when changes of other nodes wait for that. The answer also shows that
// the node lives: a node that is killed breaks the stream, one that hangs does not.

// WatchEffects carries out the actions of the core for watches. An Effects must implement it if
// watches are started. The driver opens the watch stream of a node when it first sends there.
type WatchEffects interface {
	// SendWatch sends a request on the watch stream of a node. What Effects says of Send applies.
	SendWatch(n ids.NodeID, r *kv.Request)
	// ResetWatch breaks the watch stream of a node, which was silent for too long. The core does
	// not wait for WatchLost: its watches go on elsewhere.
	ResetWatch(n ids.NodeID)
}

const (
	// askEvery is how often the core asks a node that watches, askPatience how long it waits for
	// the answer.
	askEvery    = 2 * time.Second
	askPatience = 1500 * time.Millisecond
	// promptEvery replaces askEvery for a node with prompt watches. When an answer is overdue by as
	// much, their pieces look for their leaders by calls. That is harmless if the node is just
	// slow.
	promptEvery = 200 * time.Millisecond
	// Between two questions that changes wait for, the core leaves a node time, in which more
	// changes come that one answer lets go. A look at a watch takes the node some 0.5 µs, so
	// however many it has, questions take a twentieth of a processor.
	askPause        = 2 * time.Millisecond
	askPausePerItem = 10 * time.Microsecond
	// stuckAfter is how far behind a piece may be before the core looks for its leader: a leader
	// that was cut off may not know that there is another one.
	stuckAfter = 3 * time.Second
	// unknownPatience is how long a piece waits for another leader while its leader has a release
	// that does not know watches.
	unknownPatience = 10 * time.Second
)

type feed struct {
	alarm
	node   ids.NodeID
	pieces map[uint64]*piece
	asked  time.Duration // when the open question was sent; 0: there is none
	heard  time.Duration // when the last answer came
	giveUp time.Duration // when the open question times out
	prompt int           // pieces of prompt watches
}

// interval returns the time between an answer and the next question.
func (f *feed) interval() time.Duration {
	if f.prompt > 0 {
		return promptEvery
	}
	return askEvery
}

// awaitAnswer gives the node askPatience from now to answer the open question.
func (c *Core) awaitAnswer(now time.Duration, f *feed) {
	f.giveUp = now + askPatience
	c.timers.arm(&f.alarm, min(now+f.interval(), f.giveUp))
}

// feed returns the feed of a node. There are few nodes, so feeds are never removed.
func (c *Core) feed(n ids.NodeID) *feed {
	f := c.watching.feeds[n]
	if f == nil {
		c.nextOrder++
		f = &feed{node: n, pieces: make(map[uint64]*piece)}
		f.alarm = alarm{order: c.nextOrder, index: notArmed}
		f.run = func(now time.Duration) { c.question(now, f) }
		c.watching.feeds[n] = f
	}
	return f
}

func (c *Core) sendWatch(now time.Duration, f *feed, r *kv.Request) {
	if e, ok := c.effects.(WatchEffects); ok {
		e.SendWatch(f.node, r)
	}
	if f.index == notArmed && r.Verb == kv.VerbWatch {
		c.timers.arm(&f.alarm, now+f.interval())
	}
}

// want asks a node soon.
func (c *Core) want(now time.Duration, f *feed) {
	due := max(now, f.heard+askPause+time.Duration(len(f.pieces))*askPausePerItem)
	if f.asked == 0 && (f.index == notArmed || f.due > due) {
		c.timers.arm(&f.alarm, due)
	}
}

// question runs when the alarm of a feed fires: it asks the node, or gives it up.
func (c *Core) question(now time.Duration, f *feed) {
	switch {
	case len(f.pieces) == 0:
		f.asked = 0
	case f.asked == 0:
		f.asked = now
		c.awaitAnswer(now, f)
		c.sendWatch(now, f, &kv.Request{Verb: kv.VerbWatchAsk})
	case now < f.giveUp:
		c.timers.arm(&f.alarm, min(now+f.interval(), f.giveUp))
		for _, p := range f.inOrder() {
			if p.watch.Prompt && p.call == nil {
				c.knock(now, p)
			}
		}
	default:
		if e, ok := c.effects.(WatchEffects); ok {
			e.ResetWatch(f.node)
		}
		c.dropFeed(now, f)
	}
}

// Watched handles a response on the watch stream of a node.
func (c *Core) Watched(now time.Duration, from ids.NodeID, r *kv.Response) {
	c.now = now
	if r.Found {
		c.progress(now, c.feed(from), r)
	} else if p := c.watching.pieces[r.ID]; p != nil && p.feed.node == from {
		if p.feed.asked != 0 && r.More { // the answer waits behind this
			c.awaitAnswer(now, p.feed)
		}
		c.arrived(now, p, r)
	}
	c.finish(now)
}

// WatchLost reports that the watch stream to a node broke, or could not be opened. unknown: the
// node does not know watches.
func (c *Core) WatchLost(now time.Duration, n ids.NodeID, unknown bool) {
	c.now = now
	f := c.feed(n)
	for _, p := range f.inOrder() {
		if !unknown {
			continue
		}
		if p.since == 0 {
			p.since = now
		}
		if now-p.since >= unknownPatience {
			c.failWatch(now, p.watch, &kv.Response{
				Code: kv.CodeUnavailable, Message: "node " + n.String() +
					" runs a release that cannot watch keys: upgrade it",
			})
		}
	}
	c.dropFeed(now, f)
	c.finish(now)
}

func (f *feed) inOrder() (list []*piece) {
	for _, p := range f.pieces {
		list = append(list, p)
	}
	slices.SortFunc(list, func(a, b *piece) int { return int(a.order) - int(b.order) })
	return list
}

// dropFeed continues all pieces of a feed elsewhere, or at the same node on a new stream. The
// calls that look for the leaders find out whether the node lives.
func (c *Core) dropFeed(now time.Duration, f *feed) {
	c.timers.disarm(&f.alarm)
	f.asked = 0
	for _, p := range f.inOrder() {
		c.leave(p, false)
		p.misses++
		if p.misses > 1 {
			c.retry(now, p, 0)
		} else if p.call == nil {
			c.knock(now, p)
		}
	}
}

// progress handles the answer of a node to the question how far its watches are.
func (c *Core) progress(now time.Duration, f *feed, r *kv.Response) {
	f.asked, f.heard = 0, now
	c.timers.arm(&f.alarm, now+f.interval())
	late := make(map[uint64]hlc.Timestamp)
	r.Progress(func(id uint64, at hlc.Timestamp) { late[id] = at })
	for _, p := range f.inOrder() {
		if p.id > r.ID {
			continue // the node had not read of it
		}
		at, behind := late[p.id]
		if !behind {
			at = r.Timestamp
		}
		p.at = max(p.at, at)
		c.touch(p.watch)
		old := time.Duration(r.Timestamp.Wall()-p.at.Wall()) * time.Millisecond
		stuck := behind && old > stuckAfter && now-p.checked > stuckAfter
		if stuck && p.call == nil && p.held == nil {
			p.checked = now
			c.knock(now, p)
		}
	}
	for _, w := range c.watching.dirty {
		if len(w.pieces) > 1 && now-w.joinedAt >= askEvery {
			w.joinedAt = now
			c.join(now, w)
		}
	}
}

// join makes one piece of neighbours that lie in one range, as after a merge, and are equally far:
// otherwise a watch that lasts for months would have a piece for every split of that time.
func (c *Core) join(now time.Duration, w *Watch) {
	kept := w.pieces[:1]
	var grown []*piece
	for _, q := range w.pieces[1:] {
		p := kept[len(kept)-1]
		e := c.cache.find(p.start, false)
		if !p.resting() || !q.resting() || p.at != q.at || p.feed != q.feed || e == nil ||
			e.suspect || bytes.Compare(e.end(), q.end) < 0 {
			kept = append(kept, q)
			continue
		}
		c.leave(q, true)
		p.end = q.end
		if len(grown) == 0 || grown[len(grown)-1] != p {
			grown = append(grown, p)
		}
	}
	clear(w.pieces[len(kept):])
	w.pieces = kept
	for _, p := range grown {
		n := p.feed.node
		c.leave(p, true)
		c.subscribe(now, p, n)
	}
}

// resting reports whether a piece is watched and has nothing to do.
func (p *piece) resting() bool {
	return p.id != 0 && p.joined && p.held == nil && p.call == nil
}

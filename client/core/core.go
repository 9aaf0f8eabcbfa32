package core

import (
	"cmp"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Defaults and bounds.
const (
	DefaultBackoffMin     = 5 * time.Millisecond
	DefaultBackoffMax     = 500 * time.Millisecond
	DefaultAttemptTimeout = 2 * time.Second
	DefaultPingAfter      = 100 * time.Millisecond

	// StampMaxAge is how old a server's stamp may be to serve as the floor of
	// a new write. With an old floor the server must read old versions; with one below the
	// garbage collection threshold it cannot tell the outcome. See also Core.Keeps.
	StampMaxAge = 30 * time.Second

	maxLookups      = 8       // in flight; further legs queue
	lookupRanges    = 64      // per lookup: the client often needs the neighbours next
	collectWindow   = 64      // timestamp requests of one call in flight
	firstAhead      = 4       // ranges that a scan examines at once behind an empty one
	growAhead       = 4       // factor by which that grows if these are empty, too
	maxAttempts     = 8       // unanswered attempts that a leg stores
	maxCachedRanges = 1 << 16 // in the range cache
)

// Config configures a core.
type Config struct {
	Client     uint64        // identity, random, not 0
	Random     func() uint64 // jitter
	BackoffMin time.Duration // first pause between rounds of attempts; default 5 ms
	BackoffMax time.Duration // longest pause; default 500 ms
	// AttemptTimeout is how long the core waits for the answer of a live node before it sends the
	// request elsewhere, with the same identity; default 2 s.
	AttemptTimeout time.Duration
	// PingAfter is how long a node that owes answers may be silent before the core pings it. After
	// the same time again it also asks other nodes. Default 100 ms.
	PingAfter time.Duration
	// Window is how many requests may be in flight to a node: see window.go. Default 4000.
	Window int
	// PartBytes bounds the keys and values of one request for locks. Default 4 MiB.
	PartBytes int
}

// Effects carries out the actions of the core. The core calls it from within its own methods, so
// an implementation must not call back into the core. It may also implement Resetter.
type Effects interface {
	// Send sends a request on the stream to a node (0: any known endpoint).
	// The request is valid only during the call and must be copied; the byte
	// slices in it stay unchanged until its call is done and may be kept.
	Send(n ids.NodeID, r *kv.Request)
	// Lookup sends a lookup to the Admin service of any endpoint. The driver must pass the answer,
	// or an error, with the token to LookupDone exactly once.
	Lookup(token uint64, r *adminpb.LookupRequest)
}

// Core is the step function. It is not safe for concurrent use; package client guards it with a
// mutex.
type Core struct {
	cfg     Config
	effects Effects

	now      time.Duration // time of the current step
	cache    rangeCache
	gates    gateList
	links    map[ids.NodeID]*link
	lookups  []*lookup // in flight, oldest first
	queued   legQueue  // legs that wait for a free lookup
	roomy    []*link   // links whose windows may have room for waiting legs
	attempts map[uint64]*leg
	unwanted unwanted
	timers   timers
	watching watching

	stamp      hlc.Timestamp // highest received
	stampAt    time.Duration // when it was received
	stampLasts time.Duration // as a floor; 0: StampMaxAge
	risen      time.Duration // when it was received first

	resolving int      // committed transactions some of whose locks are still there
	resolved  []func() // to be called when there are none

	nextID       uint64 // of requests and lookups
	nextSequence uint64 // of writes
	nextOrder    uint64 // of legs and links, orders equal timers

	finished   []finishedCall
	delivering bool
}

// finishedCall is a response that the core delivers at the end of the step, when its state is
// consistent.
type finishedCall struct {
	call     *Call
	response *kv.Response
}

// New returns a core with an empty cache of ranges.
func New(cfg Config, effects Effects) *Core {
	if cfg.BackoffMin <= 0 {
		cfg.BackoffMin = DefaultBackoffMin
	}
	if cfg.BackoffMax <= 0 {
		cfg.BackoffMax = DefaultBackoffMax
	}
	if cfg.AttemptTimeout <= 0 {
		cfg.AttemptTimeout = DefaultAttemptTimeout
	}
	if cfg.PingAfter <= 0 {
		cfg.PingAfter = DefaultPingAfter
	}
	if cfg.PartBytes <= 0 {
		cfg.PartBytes = maxPartBytes
	}
	c := &Core{
		cfg: cfg, effects: effects,
		attempts: make(map[uint64]*leg),
		links:    make(map[ids.NodeID]*link),
	}
	c.unwanted.alarm = alarm{index: notArmed, run: func(time.Duration) { c.unwanted.expire(c) }}
	return c
}

// Start starts a call. Its Done may run before Start returns.
func (c *Core) Start(now time.Duration, call *Call) {
	c.now = now
	c.begin(now, call)
	c.finish(now)
}

// Cancel ends a call at once, with the same response as when its deadline passes. It does nothing
// if the call is done.
func (c *Core) Cancel(now time.Duration, call *Call) {
	c.now = now
	if call.op.call == call && !call.op.ended {
		c.giveUp(&call.op)
	}
	c.finish(now)
}

// Response handles a node's answer to one attempt. The core keeps byte slices of the response, but
// not the response itself. It ignores answers to attempts that no call waits for.
func (c *Core) Response(now time.Duration, from ids.NodeID, r *kv.Response) {
	c.now = now
	k := c.link(from)
	missed := k.alive(now)
	if k.ping != 0 && k.ping == r.ID {
		c.ponged(now, k)
	} else if l := c.attempts[r.ID]; l != nil {
		c.answered(now, l, from, r)
	} else {
		c.unwanted.answered(c, r.ID)
	}
	if missed {
		c.revived(now, from)
	}
	c.finish(now)
}

// Stamp stores a server's stamp. Drivers call it for every frame, before they pass on its
// responses.
func (c *Core) Stamp(now time.Duration, ts hlc.Timestamp) {
	if ts > c.stamp {
		c.risen = now
	}
	if ts >= c.stamp {
		c.stamp, c.stampAt = ts, now
	}
}

// Keeps notes for how long a node keeps old versions. Floors must be much younger than that.
func (c *Core) Keeps(window time.Duration) {
	if window > 0 {
		c.stampLasts = min(cmp.Or(c.stampLasts, StampMaxAge), window/4)
	}
}

// needsStamp says whether the highest stamp is too old to be the floor of a new write.
func (c *Core) needsStamp(now time.Duration) bool {
	return c.stamp == 0 || now-c.stampAt > cmp.Or(c.stampLasts, StampMaxAge)
}

// Present returns what the clocks of the cluster show now: the highest stamp, and the time since.
// 0: no stamp was received.
func (c *Core) Present(now time.Duration) hlc.Timestamp {
	if c.stamp == 0 {
		return 0
	}
	return max(c.stamp, hlc.New(c.stamp.Wall()+(now-c.risen).Milliseconds(), 0))
}

// HighestStamp returns the highest stamp received, which frames to nodes must carry.
func (c *Core) HighestStamp() hlc.Timestamp { return c.stamp }

// Tick handles the timers that are due. Drivers may call it early or late.
func (c *Core) Tick(now time.Duration) {
	c.now = now
	for a := c.timers.next(); a != nil && a.due <= now; a = c.timers.next() {
		c.timers.disarm(a)
		if a.run != nil {
			a.run(now)
		} else if a.link != nil {
			c.watch(now, a.link, now-a.due)
		} else {
			c.timeUp(now, a.leg)
		}
	}
	c.finish(now)
}

// Next returns the time of the next timer, 0 if there is none.
func (c *Core) Next() time.Duration {
	a := c.timers.next()
	if a == nil {
		return 0
	}
	return max(a.due, 1)
}

// finish ends a step: legs that waited at ranges that left the cache, or for room in a window,
// continue, and the core delivers responses.
func (c *Core) finish(now time.Duration) {
	for len(c.cache.orphans) > 0 || len(c.roomy) > 0 {
		if len(c.roomy) > 0 {
			k := c.roomy[0]
			c.roomy = c.roomy[1:]
			c.admit(now, k)
			continue
		}
		g := c.cache.orphans[0]
		c.cache.orphans = c.cache.orphans[1:]
		if !g.closed {
			c.release(now, g, 0)
		}
	}
	c.cache.orphans, c.roomy = nil, c.roomy[:0]
	if len(c.watching.dirty) > 0 {
		c.look(now)
	}
	c.deliver()
}

// deliver calls Done for finished calls. A Done may start or cancel calls; the loop that is
// already running delivers their responses.
func (c *Core) deliver() {
	if c.delivering || len(c.finished) == 0 {
		return
	}
	c.delivering = true
	for i := 0; i < len(c.finished); i++ {
		f := c.finished[i]
		c.finished[i] = finishedCall{}
		f.call.Done(f.response)
	}
	c.finished = c.finished[:0]
	c.delivering = false
}

package core

import (
	"cmp"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Defaults and bounds.
const (
	DefaultBackoffMin     = 5 * time.Millisecond
	DefaultBackoffMax     = 500 * time.Millisecond
	DefaultAttemptTimeout = 2 * time.Second
	DefaultPingAfter      = 100 * time.Millisecond

	// StampMaxAge is the maximum age of a clock stamp that is used as a new write's floor, the
	// timestamp above which a node searches for an earlier attempt of the write. An old floor
	// forces the node to read old versions, and a floor below the GC threshold prevents it from
	// detecting duplicates. See also Core.SetGCWindow.
	StampMaxAge = 30 * time.Second

	maxLookups = 8 // concurrent lookups; further subrequests queue
	// ranges fetched per lookup, since neighbouring ranges are often needed next
	lookupRanges = 64
	// the same for a call that needs the ranges of a whole span; nodes return no more
	spanLookupRanges = 1000
	spanWindow       = 256 // concurrent requests of one call; kv.ReadAhead holds no more
	maxAttempts      = 8   // unanswered attempts tracked per subrequest

)

// Config configures a core.
type Config struct {
	Client     uint64        // random, non-zero client ID
	Random     func() uint64 // source of jitter
	BackoffMin time.Duration // initial backoff between rounds of attempts; default 5 ms
	BackoffMax time.Duration // maximum backoff; default 500 ms
	// AttemptTimeout is how long the core waits for a live node's response before it resends the
	// request elsewhere with the same write ID. The default is 2 s.
	AttemptTimeout time.Duration
	// PingAfter is how long a node with outstanding requests may be silent before the core pings
	// it. After twice that time the core also tries other nodes. The default is 100 ms.
	PingAfter time.Duration
	// Window limits the requests in flight to one node; see window.go. The default is 4000.
	Window int
	// PartBytes limits the keys and values in one lock request. The default is 4 MiB.
	PartBytes int
	// NodeTimestampsFrom is the number of ranges from which a span gets its timestamps by node; see
	// node_timestamps.go.
	NodeTimestampsFrom int
	// RenewFloors resends any write whose floor the GC threshold has passed, if no attempt can have
	// been applied. Otherwise only procedures are resent; see stale_floor.go.
	RenewFloors bool
}

// Effects performs the core's I/O. The core calls it synchronously, so an implementation must not
// call back into the core. It may also implement Resetter, Bypasser and WatchEffects.
type Effects interface {
	// Send sends a request to node n, or to any endpoint if n is 0. The request must be copied
	// before Send returns. Its byte slices do not change until the call is done, and may be kept.
	Send(n ids.NodeID, r *kv.Request)
	// Lookup sends a range lookup to any endpoint's Admin service. The driver must pass the reply
	// or error to LookupDone exactly once, with the same token.
	Lookup(token uint64, r *adminpb.LookupRequest)
}

// Core is the client's state machine. It is not safe for concurrent use; package client guards it
// with a mutex.
type Core struct {
	cfg     Config
	effects Effects
	epoch   uint64 // see SetEpoch

	exceedsQuotas bool
	assumedRTT    time.Duration        // see AssumeRoundTrip
	nodeRTT       func() time.Duration // see SetNodeRoundTrip
	version       version.Cluster

	now        time.Duration // time of the current step
	cache      rangeCache
	gates      gateList
	links      map[ids.NodeID]*link
	lookups    []*lookup // in flight, oldest first
	queued     subQueue  // subrequests waiting for a free lookup slot
	admittable []*link   // links that may be able to admit waiting subrequests
	attempts   map[uint64]*subrequest
	cancelled  cancelledRequests
	timers     timers
	watching   watching
	clocks     clockRounds

	stamp       hlc.Timestamp // highest clock stamp received
	stampAt     time.Duration // when stamp was last received
	stampLasts  time.Duration // how long a stamp is usable as a floor; 0 means StampMaxAge
	stampRoseAt time.Duration // when stamp last increased
	stamps      kv.Stamps     // the highest from each node

	stageAfter time.Duration // no commit is staged before this; see noteStaging
	hot        hotKeys
	scarce     func() bool // see ShedWhen

	resolving int      // two-phase commits in progress, and background steps that end locks
	resolved  []func() // called when resolving drops to 0

	nextID       uint64 // for requests and lookups
	nextSequence uint64 // for write IDs
	nextOrder    uint64 // for alarm.order

	finished   []finishedCall
	delivering bool
	nested     bool    // a step is starting a commit, and will call finish itself
	spareCalls []*Call // see snapshot.newPart
}

// Attempts returns the number of requests that await a node's response.
func (c *Core) Attempts() int { return len(c.attempts) }

// finishedCall is a response that the core delivers at the end of the step, when its state is
// consistent.
type finishedCall struct {
	call     *Call
	response *kv.Response
}

// New returns a core with an empty range cache.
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
		attempts: make(map[uint64]*subrequest),
		links:    make(map[ids.NodeID]*link),
	}
	c.cancelled.alarm = alarm{index: notArmed, run: func(time.Duration) { c.cancelled.expire(c) }}
	return c
}

// Start starts a call. Its Done may run before Start returns.
func (c *Core) Start(now time.Duration, call *Call) {
	c.now = now
	c.begin(now, call)
	c.finish(now)
}

// Cancel ends a call immediately, as if its deadline had passed. It does nothing if the call is
// already done.
func (c *Core) Cancel(now time.Duration, call *Call) {
	c.now = now
	if call.op.call == call && !call.op.ended {
		c.giveUp(&call.op)
	}
	c.finish(now)
}

// Response handles a node's response to one attempt. The core retains the response's byte slices,
// but not the response itself. Responses that no call is waiting for are ignored.
func (c *Core) Response(now time.Duration, from ids.NodeID, r *kv.Response) {
	c.now = now
	k := c.link(from)
	missed := k.alive(now)
	c.SetClusterVersion(version.Cluster(r.ClusterVersion))
	if k.ping != 0 && k.ping == r.ID {
		c.ponged(now, k)
	} else if l := c.attempts[r.ID]; l != nil {
		c.answered(now, l, from, r)
	} else {
		c.cancelled.answered(c, r.ID)
	}
	if missed {
		c.revived(now, from)
	}
	c.finish(now)
}

// Stamp records a node's clock stamp. Drivers call it or NodeStamp for every frame, before they
// pass on the frame's responses.
func (c *Core) Stamp(now time.Duration, ts hlc.Timestamp) {
	if ts > c.stamp {
		c.stampRoseAt = now
	}
	if ts >= c.stamp {
		c.stamp, c.stampAt = ts, now
	}
}

// SetGCWindow records how long a node keeps old versions. The core limits the age of write floors
// to a fraction of that time.
func (c *Core) SetGCWindow(window time.Duration) {
	if window > 0 {
		c.stampLasts = min(cmp.Or(c.stampLasts, StampMaxAge), window/4)
	}
}

// needsStamp reports whether the highest stamp is too old to be the floor of a new write.
func (c *Core) needsStamp(now time.Duration) bool {
	return c.stamp == 0 || now-c.stampAt > cmp.Or(c.stampLasts, StampMaxAge)
}

// Present estimates the current cluster time as the highest stamp plus the time since it arrived.
// It returns 0 if no stamp has been received.
func (c *Core) Present(now time.Duration) hlc.Timestamp {
	if c.stamp == 0 {
		return 0
	}
	return max(c.stamp, hlc.New(c.stamp.Wall()+(now-c.stampRoseAt).Milliseconds(), 0))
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
			c.checkSilence(now, a.link, now-a.due)
		} else {
			c.timeUp(now, a.sub)
		}
	}
	c.finish(now)
}

// Next returns when the next timer is due, or 0 if none is armed.
func (c *Core) Next() time.Duration {
	a := c.timers.next()
	if a == nil {
		return 0
	}
	return max(a.due, 1)
}

// finish completes a step. It resumes subrequests that were waiting for window capacity or whose
// range was evicted from the cache, and delivers responses.
func (c *Core) finish(now time.Duration) {
	if c.nested {
		return
	}
	for len(c.cache.orphans) > 0 || len(c.admittable) > 0 {
		if len(c.admittable) > 0 {
			k := c.admittable[0]
			c.admittable = c.admittable[1:]
			c.admit(now, k)
			continue
		}
		g := c.cache.orphans[0]
		c.cache.orphans = c.cache.orphans[1:]
		if !g.closed {
			c.release(now, g, 0)
		}
	}
	c.cache.orphans, c.admittable = nil, c.admittable[:0]
	if len(c.watching.dirty) > 0 {
		c.checkWatches(now)
	}
	c.deliver()
}

// deliver invokes the Done callback of each finished call. A callback may start or cancel other
// calls; their responses are delivered by the outer loop rather than recursively.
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

// ExceedQuotas makes the core resend writes with kv.Request.ExceedsQuota, if a quota or the limit
// on new values refuses them. Only administrators may set that field, so it is not sent before it
// is needed.
func (c *Core) ExceedQuotas(on bool) { c.exceedsQuotas = on }

// SetEpoch makes later requests those of the holder of the cluster's mode; see kv.Request.Epoch.
func (c *Core) SetEpoch(epoch uint64) { c.epoch = epoch }

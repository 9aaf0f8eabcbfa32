package membudget

import (
	"container/list"
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"
)

// Small is the size up to which a claim is granted at once. The limits on calls bound their sum.
const Small = 16 << 10

// ElementBytes is what a key or an operation of a request takes in memory, beyond its encoding.
const ElementBytes = 256

const (
	// These divide the limit: the most for a stage and for a connection, and the least for a stage.
	// The last quarter is left for claims that are larger than their stage's share.
	stageShare, connShare, guaranteedShare = 4, 8, 16
	// modestShare divides the limit, to give the largest claim that may pass those that wait.
	modestShare = 256
	// minLargest fits the largest request of every protocol, together with what it reads.
	minLargest = 64 << 20
	// maxWait is how long a call without a deadline waits for memory.
	maxWait = 30 * time.Second
)

var (
	// ErrOverloaded means that the memory is not available at present.
	ErrOverloaded = errors.New("the node has no memory left for large messages: send the call again later")
	// ErrTooLarge means that a claim would exceed Budget.Largest.
	ErrTooLarge = errors.New("the call needs more memory than this node gives to one call: split it, or give the node more memory")
)

// Stage orders the uses of memory. The holder of a claim may depend on the claims of later stages,
// but on no other claim of its own stage or of an earlier one.
type Stage int

// The stages.
const (
	Call   Stage = iota // calls of the public API and the etcd API, and what they fetch
	Reply               // messages of their response streams
	Native              // native requests and responses, on which those calls also depend
	stages
)

// Budget is a node's memory for its clients. It is safe for concurrent use.
type Budget struct {
	limit   int
	began   time.Time
	uploads atomic.Int64 // requests that wait to be received
	watches watchCount

	mu      sync.Mutex
	stages  [stages]stage
	holders map[*Conn]struct{} // connections that have a watched claim
	swept   time.Duration      // when stalled connections were last looked for
	retryAt time.Duration      // when the last refused request is due to return
	stats   Stats
}

type stage struct {
	held    int
	running int       // the part of held whose claims do not wait
	large   int       // the part of running whose claims are more than modest
	waiters list.List // of *waiter: large holders by size, and then the others by arrival
}

type waiter struct {
	claim   *Claim
	bytes   int
	granted chan struct{}
	err     error // set before granted is closed
}

// Stats describes a budget.
type Stats struct {
	Limit, Reserved int // in bytes
	Waiting         int
	Refused         uint64
	Evicted         uint64 // connections
}

// New returns a budget of limit bytes.
func New(limit int64) *Budget {
	return &Budget{limit: int(limit), began: time.Now(), holders: map[*Conn]struct{}{}}
}

// Stats returns the current statistics.
func (b *Budget) Stats() Stats {
	b.mu.Lock()
	defer b.mu.Unlock()
	s := b.stats
	s.Limit = b.limit
	return s
}

// Scarce reports whether a claim waits for memory, or was just refused for lack of it.
func (b *Budget) Scarce() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.stats.Waiting > 0 || b.swept > 0 && b.now()-b.swept < sweepEvery
}

// Largest returns the most that one claim may hold. A large node can spare more than its limit,
// because its fixed costs are a smaller part of its memory.
func (b *Budget) Largest() int { return max(2*b.limit-minLargest, minLargest) }

// MaxCalls returns how many calls a port may run at once. Each has a goroutine and small messages.
func (b *Budget) MaxCalls() int { return max(b.limit, minLargest) / Small }

// retryAfter returns when a request that was refused n bytes should return. It spaces the retries
// so that they request four times the limit per second, because each may upload its request again.
// Smaller requests return sooner.
func (b *Budget) retryAfter(n int) time.Duration {
	const minDelay, maxDelay, bytesPerSecond = 10 * time.Millisecond, 5 * time.Second, 2 << 20
	b.mu.Lock()
	defer b.mu.Unlock()
	now := b.now()
	b.retryAt = min(max(b.retryAt, now)+timeFor(n, 4*b.limit), now+maxDelay)
	return minDelay + min(b.retryAt-now, timeFor(n, bytesPerSecond))
}

func (b *Budget) now() time.Duration { return time.Since(b.began) }

func timeFor(bytes, perSecond int) time.Duration {
	return time.Duration(bytes) * time.Second / time.Duration(perSecond)
}

// Claim is the memory of one call or message. It is safe for concurrent use.
type Claim struct {
	conn  *Conn
	stage Stage
	// due is when the transfer in progress counts as stalled, or 0 if there is none.
	due     atomic.Int64
	watched atomic.Bool // it is in conn.watched

	// Guarded by Budget.mu.
	held     int
	waits    int // goroutines in Wait
	released bool
}

// Claim returns an empty claim. The caller must release it.
func (c *Conn) Claim(s Stage) *Claim { return &Claim{conn: c, stage: s} }

// Conn returns the connection that the claim is charged to.
func (c *Claim) Conn() *Conn { return c.conn }

// Held returns the size of the claim.
func (c *Claim) Held() int {
	c.conn.budget.mu.Lock()
	defer c.conn.budget.mu.Unlock()
	return c.held
}

func (c *Claim) running() int {
	if c.waits > 0 {
		return 0
	}
	return c.held
}

// change is the only function that modifies the counts. The caller holds Budget.mu.
func (c *Claim) change(bytes, waits int) {
	if c.released {
		bytes = 0
	}
	b, before := c.conn.budget, c.running()
	bytes = max(bytes, -c.held)
	c.held += bytes
	c.waits += waits
	b.stats.Reserved += bytes
	b.stats.Waiting += waits
	b.stages[c.stage].held += bytes
	b.stages[c.stage].running += c.running() - before
	b.stages[c.stage].large += b.ifLarge(c.running()) - b.ifLarge(before)
	c.conn.running[c.stage] += c.running() - before
}

// ifLarge returns n if a claim of that size is more than modest, and otherwise 0.
func (b *Budget) ifLarge(n int) int {
	if n > b.limit/modestShare {
		return n
	}
	return 0
}

// connHasShare reports whether the other claims of c's connection leave some of its share.
func (c *Claim) connHasShare() bool {
	return c.conn.shared || c.conn.running[c.stage]-c.running() < c.conn.budget.limit/connShare
}

// fits reports whether the node can spare n more bytes for c; see "Progress" in doc.go.
func (c *Claim) fits(n int) bool {
	b := c.conn.budget
	s := &b.stages[c.stage]
	others := s.running - c.running()
	if b.ifLarge(c.held+n) > 0 && others < b.limit { // modest claims must not starve it
		others = s.large - b.ifLarge(c.running())
	}
	return b.stats.Reserved+n <= b.limit && s.held+n <= b.limit/stageShare ||
		others < b.limit/guaranteedShare
}

// first returns the next waiter whose connection has not used up its share, from e on.
func first(e *list.Element) *list.Element {
	for e != nil && !e.Value.(*waiter).claim.connHasShare() {
		e = e.Next()
	}
	return e
}

// grant serves the waiters in order. The caller holds b.mu.
func (b *Budget) grant() {
	for i := stages - 1; i >= 0 && b.stats.Waiting > 0; i-- {
		waiters := &b.stages[i].waiters
		for e := first(waiters.Front()); e != nil; {
			w, next := e.Value.(*waiter), e.Next()
			if w.claim.released {
				w.err = ErrOverloaded
			} else if !w.claim.fits(w.bytes) {
				break
			}
			waiters.Remove(e)
			w.claim.change(w.bytes, -1)
			close(w.granted)
			e = first(next)
		}
	}
}

// take adds n bytes unless the claim must wait. The caller holds Budget.mu.
func (c *Claim) take(n int) error {
	b := c.conn.budget
	switch {
	case n <= 0 || c.held+n <= Small:
	case c.released: // the memory would not be counted
		return ErrOverloaded
	case (c.held+n)*modestShare <= b.limit-b.stats.Reserved: // which leaves room for smaller ones
	case c.held+n > b.Largest():
		return ErrTooLarge
	case !c.connHasShare() || !c.fits(n) || first(b.stages[c.stage].waiters.Front()) != nil:
		return ErrOverloaded
	}
	c.change(max(n, 0), 0)
	return nil
}

// TryGrow adds n bytes if they are available now. It never blocks.
func (c *Claim) TryGrow(n int) error {
	b := c.conn.budget
	b.mu.Lock()
	err := c.take(n)
	scarce := errors.Is(err, ErrOverloaded) && c.connHasShare()
	if err != nil {
		b.stats.Refused++
	}
	b.mu.Unlock()
	if scarce {
		b.evictStalled()
	}
	return err
}

// Grow adds n bytes. It gives up shortly before ctx's deadline, so that the caller learns why.
func (c *Claim) Grow(ctx context.Context, n int) error {
	e, err := c.enqueue(n)
	if e == nil {
		return err
	}
	timeout := maxWait
	if deadline, ok := ctx.Deadline(); ok {
		timeout = time.Until(deadline) / 10 * 9
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return c.await(ctx, e, true)
}

// Wait is like Grow, but waits until ctx ends. It is for watches, which must not fail under load.
func (c *Claim) Wait(ctx context.Context, n int) error {
	e, err := c.enqueue(n)
	if e == nil {
		return err
	}
	return c.await(ctx, e, false)
}

// enqueue adds n bytes, or returns the place of a new waiter.
func (c *Claim) enqueue(n int) (*list.Element, error) {
	b := c.conn.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	if err := c.take(n); c.released || !errors.Is(err, ErrOverloaded) {
		return nil, err
	}
	defer b.grant() // the stage now has fewer running claims
	c.change(0, 1)
	w := &waiter{claim: c, bytes: n, granted: make(chan struct{})}
	waiters := &b.stages[c.stage].waiters
	for e := waiters.Front(); e != nil && c.held > Small; e = e.Next() {
		if e.Value.(*waiter).claim.held < c.held {
			return waiters.InsertBefore(w, e), nil
		}
	}
	return waiters.PushBack(w), nil
}

// await waits for a grant. active means that the client is making calls, and so is not just paused.
func (c *Claim) await(ctx context.Context, e *list.Element, active bool) error {
	b, w := c.conn.budget, e.Value.(*waiter)
	tick := time.NewTicker(sweepEvery)
	defer tick.Stop()
	for ctx.Err() == nil {
		select {
		case <-w.granted:
			return w.err
		case <-ctx.Done():
		case <-tick.C:
			b.mu.Lock()
			scarce := c.connHasShare() || active && c.conn.stalled(b.now())
			b.mu.Unlock()
			if scarce {
				b.evictStalled()
			}
		}
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	select {
	case <-w.granted:
		return w.err
	default:
	}
	b.stages[c.stage].waiters.Remove(e)
	b.stats.Refused++
	c.change(0, -1)
	b.grant()
	return ErrOverloaded
}

// Add changes the claim by n bytes, regardless of the limit. It is for memory that has been freed,
// and for memory that cannot be refused any more.
func (c *Claim) Add(n int) {
	b := c.conn.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	c.change(n, 0)
	if n < 0 {
		b.grant()
	}
}

// Set is like Add, but takes the new size.
func (c *Claim) Set(n int) { c.Add(n - c.Held()) }

// Release ends the claim, after which it holds nothing. It is idempotent, and accepts nil.
func (c *Claim) Release() {
	if c == nil {
		return
	}
	b := c.conn.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	c.release()
	b.grant()
}

func (c *Claim) release() {
	c.change(-c.held, 0)
	c.released = true
	if c.watched.Load() {
		c.conn.unwatch(c)
	}
}

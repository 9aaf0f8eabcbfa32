package membudget

import (
	"context"
	"errors"
	"sync/atomic"
	"time"
)

// Claim is the memory of one call or message. It is safe for concurrent use.
type Claim struct {
	conn  *Conn
	stage Stage
	// batch means that the claim holds many small messages, and so stays in the lowest size class.
	batch bool
	// transferring is when the transfer in progress began, or 0 if there is none.
	transferring atomic.Int64
	watched      atomic.Bool           // it is in conn.watched
	turn         atomic.Pointer[Claim] // see execute.go
	// awaitedRoom is set by the first turn, so that a call with many waits only once.
	awaitedRoom atomic.Bool

	// Guarded by Budget.mu, and changed only through update.
	// class is where the claim was last admitted. It stays there whatever its size becomes, or that
	// queue would seem empty, and admit further claims without a limit.
	class    int
	held     int
	waits    int  // goroutines that wait for a grant
	waitsIn  rank // the queue of the last of them
	paging   bool // see SetPaging
	released bool
	user     string // empty if unknown
	// borrowed is the part of held that came from the reserve; see Budget.borrow.
	borrowed int
}

// Claim returns an empty claim. The caller must release it.
func (c *Conn) Claim(s Stage) *Claim { return &Claim{conn: c, stage: s, user: c.User()} }

// BatchClaim is like Claim, for any number of small messages. Large ones cannot crowd those out.
func (c *Conn) BatchClaim(s Stage) *Claim {
	return &Claim{conn: c, stage: s, batch: true, user: c.User()}
}

// SetUser charges the claim to a user other than its connection's.
func (c *Claim) SetUser(name string) {
	b := c.conn.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	if c.user != name {
		c.update(func() { c.user = name })
	}
}

// sibling returns an empty claim of the same connection and user.
func (c *Claim) sibling(s Stage) *Claim {
	b := c.conn.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	return &Claim{conn: c.conn, stage: s, user: c.user}
}

// Conn returns the connection that the claim is charged to.
func (c *Claim) Conn() *Conn { return c.conn }

// Held returns the size of the claim.
func (c *Claim) Held() int {
	c.conn.budget.mu.Lock()
	defer c.conn.budget.mu.Unlock()
	return c.held
}

// running returns the claim's rank, and the bytes that it will free there without any further
// grant at that rank or below.
func (c *Claim) running() (rank, int) {
	r := rank{c.stage, c.class}
	if c.held <= Small || c.waits > 0 && !r.before(c.waitsIn) {
		return r, 0
	}
	return r, c.held
}

// update changes the claim's fields, and the sums that depend on them. The caller holds Budget.mu.
func (c *Claim) update(change func()) {
	c.count(-1)
	change()
	c.borrowed = min(c.borrowed, c.held)
	c.count(1)
	c.conn.budget.scheduleSweep()
}

func (c *Claim) count(sign int) {
	b := c.conn.budget
	if !c.stage.isTurn() {
		b.stats.Reserved += sign * c.held
	}
	b.stats.Waiting += sign * c.waits
	b.held[c.stage] += sign * c.held
	b.borrowed += sign * c.borrowed
	if c.user != "" && c.held > Small {
		b.users.Add(c.user, sign*c.held)
	}
	if c.paging {
		b.paging += sign * c.held
	}
	r, n := c.running()
	b.queue(r).running += sign * n
	c.conn.running[r.stage][r.class] += sign * n
}

func (c *Claim) add(n int) {
	if !c.released {
		c.update(func() {
			if c.held <= Small {
				c.class = c.classOf(c.held + n)
			}
			c.held = max(c.held+n, 0)
		})
	}
}

// TryGrow adds n bytes if they are available now. It never blocks.
func (c *Claim) TryGrow(n int) error {
	b, d := c.conn.budget, demand{claim: c, bytes: n}
	b.mu.Lock()
	defer b.mu.Unlock()
	err := b.take(d)
	if err != nil {
		b.stats.Refused++
	}
	if errors.Is(err, ErrOverloaded) && !c.released && b.withinShare(d) {
		b.queue(d.rank()).refused, b.scarceTo = c.conn, b.now()+sweepEvery
		b.startSweeps()
	}
	return err
}

// Grow adds n bytes. It gives up shortly before ctx's deadline, so that the caller learns why.
func (c *Claim) Grow(ctx context.Context, n int) error {
	return c.request(ctx, demand{claim: c, bytes: n}, timeToWait(ctx))
}

// Wait is like Grow, but waits until ctx ends. It is for watches, which must not fail under load.
func (c *Claim) Wait(ctx context.Context, n int) error {
	return c.request(ctx, demand{claim: c, bytes: n}, 0)
}

func timeToWait(ctx context.Context) time.Duration {
	if deadline, ok := ctx.Deadline(); ok {
		return max(time.Until(deadline)/10*9, 1)
	}
	return maxWait
}

// request waits until d is granted, ctx ends, or the timeout expires. A timeout of 0 never does.
func (c *Claim) request(ctx context.Context, d demand, timeout time.Duration) error {
	b := c.conn.budget
	w, err := b.takeOrEnqueue(d, timeout)
	if w == nil {
		return err
	}
	// The calls that hold the memory may be waiting for this one's turn.
	hadTurn := c.turn.Load() != nil
	c.EndExecution()
	if err := b.await(ctx, w); err != nil || !hadTurn {
		return err
	}
	if err = c.BeginExecution(ctx); err != nil {
		c.Add(-d.bytes)
	}
	return err
}

func (b *Budget) await(ctx context.Context, w *waiter) error {
	var expired <-chan time.Time
	if w.timeout > 0 {
		expired = time.After(w.timeout)
	}
	select {
	case err := <-w.result:
		return err
	case <-ctx.Done():
	case <-expired:
	}
	b.abandon(w)
	return <-w.result
}

// Add changes the claim by n bytes, regardless of the limit. It is for memory that has been freed,
// and for memory that cannot be refused any more.
func (c *Claim) Add(n int) {
	b := c.conn.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	c.add(n)
	if n < 0 {
		b.grant()
	}
}

// Inherit adds n bytes that were admitted as part of another claim, whose owner will subtract them.
// They stay in the queue that admitted them; see Claim.class.
func (c *Claim) Inherit(from *Claim, n int) {
	b := c.conn.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	c.add(n)
	c.update(func() { c.class = max(c.class, from.class) })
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
	c.update(func() { c.held, c.released = 0, true })
	if b := c.conn.budget; b.favoured == c {
		b.favoured = nil
	}
	if turn := c.turn.Swap(nil); turn != nil {
		turn.release()
	}
	if c.watched.Load() {
		c.conn.unwatch(c)
	}
}

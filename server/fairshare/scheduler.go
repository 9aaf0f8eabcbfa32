package fairshare

import (
	"context"
	"math"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/internal/signal"
)

const (
	// targetRound is how long a round should take. A request waits for about one round each time
	// that it passes through a node.
	targetRound = 2 * time.Millisecond
	// idleRound is the length below which a round has run nothing else.
	idleRound = targetRound / 16
	// minQuantum and maxQuantum bound the requests that a tenant may start in a round. Requests
	// that start together share log entries and system calls, so a small one costs throughput.
	minQuantum = 32
	maxQuantum = 4096
	// keepAliveFactor enlarges the quantum for lease renewals, because a late one loses data.
	keepAliveFactor = 8
	// pollsPerRound is how often a round waits for an idle core. The first wait lets the round's
	// requests run, and ends as the sockets are read. The second lets the requests that have
	// arrived meanwhile run ahead of the next quantum, which halves their latency.
	pollsPerRound = 2
	// activeFor is how long a tenant counts as active after a request.
	activeFor = time.Second
	// maxShares is the number of tenants in a round at which the round is ended even if nobody
	// waits, to forget them.
	maxShares = 4096
)

// Scheduler decides when the requests of a node's tenants start. It is safe for concurrent use. A
// nil Scheduler starts every request at once.
type Scheduler struct {
	now  func() time.Duration
	wake signal.Signal // asks Run to end the round

	mu             sync.Mutex
	last           Tenant        // sender of the latest request
	lastUntil      time.Duration // until when last is active
	sharedUntil    time.Duration // until when another tenant is active
	slowUntil      time.Duration // see PageBytes
	congestedUntil time.Duration // likewise
	quantum        int
	charged        bool              // a costly request has ended in this round
	repaying       bool              // a debt holds requests back, so a short round proves nothing
	shares         map[Tenant]*share // those in use in this round, by Tenant.owner
	waiting        int               // waiters in all shares

	credits    map[Tenant]*pageCredit // by Tenant.creditKey; cleared at maxShares
	inRound    bool                   // a round began at roundBegan, and has not ended
	roundBegan time.Duration
	overrun    time.Duration // by how much all rounds have exceeded targetRound
}

// New returns a scheduler that reads a monotonic clock. The caller must call Run.
func New(now func() time.Duration) *Scheduler {
	return &Scheduler{
		now: now, wake: signal.New(), quantum: minQuantum, shares: map[Tenant]*share{},
		credits: map[Tenant]*pageCredit{},
	}
}

// Take returns how many of a tenant's n requests may start now. It never blocks.
func (s *Scheduler) Take(t Tenant, n int) int {
	if s == nil || n == 0 {
		return n
	}
	now := s.now()
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.take(t, n, now)
}

func (s *Scheduler) take(t Tenant, n int, now time.Duration) int {
	if !t.mayBe(s.last) {
		s.sharedUntil = max(s.sharedUntil, s.lastUntil)
	}
	if !t.anyUser() || t.Keyspace != s.last.Keyspace { // keep a known user
		s.last = t
	}
	s.lastUntil = now + activeFor
	if now >= s.sharedUntil {
		return n
	}
	sh := s.shareOf(t)
	if len(sh.queues) > 0 {
		return 0
	}
	n = min(n, sh.available(s.quantumOf(t)))
	sh.start(n)
	return n
}

func (s *Scheduler) shareOf(t Tenant) *share {
	sh := s.shares[t.owner()]
	if sh == nil {
		sh = &share{}
		if s.shares[t.owner()] = sh; len(s.shares) >= maxShares {
			s.wake.Give()
		}
	}
	return sh
}

func (s *Scheduler) quantumOf(t Tenant) int { return s.quantum * factorOf(t) }

func factorOf(t Tenant) int {
	if t.KeepAlive {
		return keepAliveFactor
	}
	return 1
}

// Wait blocks until at least one of a tenant's n > 0 requests may start, and returns how many. It
// fails only if ctx ends.
func (s *Scheduler) Wait(ctx context.Context, t Tenant, n int) (int, error) {
	if s == nil {
		return n, nil
	}
	granted, w := s.enqueue(t, n)
	if w == nil {
		return granted, nil
	}
	select {
	case <-w.ready:
		return w.granted, nil
	case <-ctx.Done():
		s.cancel(t, w)
		return 0, ctx.Err()
	}
}

// enqueue is like Take, but returns a waiter if no request may start.
func (s *Scheduler) enqueue(t Tenant, n int) (granted int, w *waiter) {
	now := s.now()
	s.mu.Lock()
	defer s.mu.Unlock()
	if granted = s.take(t, n, now); granted > 0 {
		return granted, nil
	}
	w = &waiter{want: n, ready: make(chan struct{})}
	s.shares[t.owner()].push(t.User, w)
	if s.waiting++; s.waiting == 1 {
		s.wake.Give()
	}
	return 0, w
}

// cancel removes a waiter. If it has just been granted, that part of the quantum goes unused.
func (s *Scheduler) cancel(t Tenant, w *waiter) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if w.granted == 0 {
		s.shares[t.owner()].remove(t.User, w)
		s.waiting--
	}
}

// Waiting reports whether any of a tenant's requests wait.
func (s *Scheduler) Waiting(t Tenant) bool {
	if s == nil {
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	sh := s.shares[t.owner()]
	return sh != nil && sh.byUser[t.User] != nil
}

// Leave ends a tenant's activity at once. A command that has just exited then does not delay the
// next one.
func (s *Scheduler) Leave(t Tenant) {
	if s == nil {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.last == t {
		s.lastUntil = 0
	}
	if t.User == "" { // a user may have other streams
		delete(s.credits, t.creditKey())
	}
}

// Run ends rounds until ctx is done.
func (s *Scheduler) Run(ctx context.Context) error {
	if s == nil {
		return nil
	}
	idle, err := newIdleDetector()
	if err != nil {
		return err
	}
	defer idle.close()
	return s.run(ctx, idle.await)
}

func (s *Scheduler) run(ctx context.Context, awaitIdle func() error) error {
	for {
		select {
		case <-s.wake:
		case <-ctx.Done():
			return ctx.Err()
		}
		began := s.now()
		s.mu.Lock()
		s.inRound, s.roundBegan = true, began
		s.mu.Unlock()
		for range pollsPerRound {
			if err := awaitIdle(); err != nil {
				return err
			}
		}
		s.nextRound(began)
	}
}

// nextRound adapts the quantum to the length of the round that has ended, and gives each tenant a
// new one.
func (s *Scheduler) nextRound(began time.Duration) {
	now := s.now()
	s.mu.Lock()
	defer s.mu.Unlock()
	ended := s.quantum
	s.inRound = false
	if now-began > targetRound {
		s.overrun += now - began - targetRound
		if s.charged {
			s.noteCostlyRound(now)
		}
		s.quantum = max(s.quantum-s.quantum/4, minQuantum)
	} else if !s.repaying {
		s.quantum = min(s.quantum+s.quantum/16, maxQuantum)
	}
	if now-began < idleRound {
		ended *= s.roundsUntilStart()
	}
	s.charged, s.repaying = false, false
	for t, sh := range s.shares {
		sh.used, sh.started = max(sh.used-ended*factorOf(t), 0), 0
		switch {
		case now >= s.sharedUntil: // the tenant is alone
			s.waiting -= sh.grant(math.MaxInt)
			delete(s.shares, t)
		case len(sh.queues) > 0:
			s.repaying = s.repaying || sh.used > 0
			s.waiting -= sh.grant(sh.available(s.quantumOf(t)))
		case sh.used == 0:
			delete(s.shares, t)
		}
	}
	if s.waiting > 0 {
		s.wake.Give()
	}
}

package fairshare

import "time"

// See "Pages" in doc.go.
const (
	// congestedPageBytes is the size at which a scan's page ends while the node is congested, if
	// its tenant has no credit. It takes about one round to read and send.
	congestedPageBytes = 128 << 10
	// lonePageBytes replaces it while only one request waits at a time. Others then wait for one
	// page at most, and a list of the default length is not cut.
	lonePageBytes = 4 * congestedPageBytes
	// congestedFor is how long a node counts as congested after a costly round that took too long.
	congestedFor = time.Second
	// creditEvery is how long a tenant must be away to earn congestedPageBytes. It is twice the
	// time that such a page takes, so a tenant with credit uses at most a third of a core.
	creditEvery = 2 * targetRound
	// maxCredit is a page that the largest debt pays for.
	maxCredit = maxDebt * bytesPerRequest
)

// pageCredit is what a tenant has earned for the pages of its scans.
type pageCredit struct {
	bytes int
	seen  time.Duration // creditClock when a scan last arrived, started or was charged
}

// noteCostlyRound shortens the pages after a round that costly requests have made too long.
func (s *Scheduler) noteCostlyRound(now time.Duration) {
	s.slowUntil = now + congestedFor
	wanted := 0
	for _, sh := range s.shares {
		for _, q := range sh.queues {
			// One waiter may stand for a stream's whole backlog.
			wanted += len(q.waiters) - 1 + q.waiters[0].want
		}
	}
	if wanted > 1 {
		s.congestedUntil = s.slowUntil
	}
}

// creditClock is a clock on which no round takes longer than targetRound. A client with a short
// round trip is away for much of a long round, but has left no share unused.
func (s *Scheduler) creditClock(now time.Duration) time.Duration {
	if s.inRound {
		now = min(now, s.roundBegan+targetRound)
	}
	return now - s.overrun
}

// creditKey gives a user one credit for native scans and for those of the public API.
func (t Tenant) creditKey() Tenant {
	t.Forwarded = false
	return t
}

// ScanArrived credits a tenant for the time since the node last worked on its scans. Call it before
// the request may wait.
func (s *Scheduler) ScanArrived(t Tenant) {
	if s == nil {
		return
	}
	now := s.now()
	s.mu.Lock()
	defer s.mu.Unlock()
	if now >= s.sharedUntil {
		return
	}
	clock, c := s.creditClock(now), s.credits[t.creditKey()]
	if c == nil {
		if len(s.credits) >= maxShares {
			clear(s.credits)
		}
		s.credits[t.creditKey()] = &pageCredit{seen: clock}
		return
	}
	if sh := s.shares[t.owner()]; sh == nil || len(sh.queues) == 0 {
		away := min(max(clock-c.seen, 0), time.Second)
		c.bytes = min(c.bytes+int(away*congestedPageBytes/creditEvery), maxCredit)
	}
	c.seen = clock
}

// PageBytes returns the size at which the page of a scan should end, if the client asks for wanted.
// A smaller page lets the node turn to other tenants sooner, and costs its client round trips. Call
// it once, as the request starts.
func (s *Scheduler) PageBytes(t Tenant, wanted int) int {
	if s == nil {
		return wanted
	}
	now := s.now()
	s.mu.Lock()
	defer s.mu.Unlock()
	c, limit := s.credits[t.creditKey()], lonePageBytes
	if now < s.congestedUntil {
		limit = congestedPageBytes
	}
	if c != nil {
		limit = max(limit, c.bytes)
	}
	if now < min(s.sharedUntil, s.slowUntil) {
		wanted = min(wanted, limit)
	}
	if c != nil {
		c.bytes, c.seen = max(c.bytes-wanted, 0), s.creditClock(now)
	}
	return wanted
}

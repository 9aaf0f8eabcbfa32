package fairshare

// Costs are in requests of the cheapest kind, such as a get of a small value; see "Cost" in doc.go.
const (
	// A request costs one more for so many bytes that it moves, or keys that it visits.
	bytesPerRequest, keysPerRequest = 4 << 10, 8
	// maxDebt bounds the rounds that a tenant waits for its earlier requests.
	maxDebt = 32 * minQuantum
	// The mean cost of a tenant's requests covers about so many of them, or so many costly ones.
	recentRequests, recentCharges = 256, 16
)

// Cost returns what a request has cost beyond its first unit. It is 0 for most.
func Cost(bytes, keys int) int { return bytes/bytesPerRequest + keys/keysPerRequest }

// Charge adds a Cost to a request that has started. It delays the tenant's later requests.
func (s *Scheduler) Charge(t Tenant, cost int) {
	if s == nil || cost <= 0 || t.KeepAlive {
		return
	}
	now := s.now()
	s.mu.Lock()
	defer s.mu.Unlock()
	if now >= s.sharedUntil {
		return
	}
	sh := s.shareOf(t)
	sh.used = min(sh.used+cost, s.quantum+maxDebt)
	sh.recent.add(0, cost)
	s.charged = true
	if c := s.credits[t.creditKey()]; c != nil {
		c.seen = s.creditClock(now)
	}
}

// recentCost estimates what a tenant's next request will cost.
type recentCost struct{ requests, charges, charged int }

func (r *recentCost) add(requests, charged int) {
	r.requests, r.charged = r.requests+requests, r.charged+charged
	if charged > 0 {
		r.charges++
	}
	if r.requests > recentRequests || r.charges > recentCharges {
		*r = recentCost{r.requests / 2, r.charges / 2, r.charged / 2}
	}
}

// affords returns how many requests fit in a quantum. One always does.
func (r *recentCost) affords(quantum int) int {
	n := max(r.requests, r.charges, 1)
	return max(quantum*n/(n+r.charged), 1)
}

// roundsUntilStart returns the number of rounds that must pass until a waiting request may start.
// An idle node would run them back to back, so it ends them all at once.
func (s *Scheduler) roundsUntilStart() int {
	rounds := 0
	for t, sh := range s.shares {
		own := max(sh.used/s.quantumOf(t), 1)
		if len(sh.queues) > 0 && (rounds == 0 || own < rounds) {
			rounds = own
		}
	}
	return max(rounds, 1)
}

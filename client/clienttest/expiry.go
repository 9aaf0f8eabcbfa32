package clienttest

import "time"

// sweepInterval is how often the cluster deletes expired keys that no request has touched.
const sweepInterval = 10 * time.Millisecond

// armSweepLocked starts the timer that deletes expired keys, if any key may expire. REQUIRES: mu is
// held.
func (s *Server) armSweepLocked() {
	if s.mu.sweeper == nil && !s.mu.closed && s.mu.cluster.MayExpire() {
		s.mu.sweeper = time.AfterFunc(sweepInterval, s.sweep)
	}
}

func (s *Server) sweep() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.sweeper = nil
	s.tickLocked()
	s.mu.cluster.Expire()
	s.notifyLocked()
}

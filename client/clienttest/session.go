package clienttest

import (
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// expiryRetry is the delay before retrying to expire a session whose keys are locked.
const expiryRetry = 10 * time.Millisecond

// session is the expiry timer of a live session.
type session struct {
	due   time.Time
	timer *time.Timer
}

// keptAliveLocked extends a session's deadline. REQUIRES: mu is held.
func (s *Server) keptAliveLocked(r *kv.Request) {
	id, _, _ := kv.CutSessionKey(r.Key)
	ttl := r.TTL()
	at := s.mu.sessions[id]
	if at == nil {
		if s.mu.sessions == nil {
			s.mu.sessions = make(map[uint64]*session)
		}
		at = &session{timer: time.AfterFunc(ttl, func() {
			s.mu.Lock()
			defer s.mu.Unlock()
			s.endSessionLocked(id)
		})}
		s.mu.sessions[id] = at
	}
	at.due = s.Now().Add(ttl)
}

// endSessionLocked ends a session if it has expired, and otherwise rearms its timer. REQUIRES: mu
// is held.
func (s *Server) endSessionLocked(id uint64) {
	at := s.mu.sessions[id]
	if at == nil {
		return
	}
	if left := at.due.Sub(s.Now()); left > 0 {
		at.timer.Reset(left)
		return
	}
	s.tickLocked()
	if !s.mu.cluster.EndSession(id) {
		at.timer.Reset(expiryRetry)
		return
	}
	at.timer.Stop()
	delete(s.mu.sessions, id)
	s.notifyLocked()
}

// resolveAfter is the age at which the cluster treats locks as abandoned and resolves them.
const resolveAfter = 500 * time.Millisecond

// lockedLocked starts the timer that resolves abandoned locks. REQUIRES: mu is held.
func (s *Server) lockedLocked() {
	if s.mu.resolver == nil {
		s.mu.resolver = time.AfterFunc(resolveAfter, s.resolveAbandoned)
	}
}

func (s *Server) resolveAbandoned() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.resolver == nil {
		return
	}
	s.tickLocked()
	if s.mu.cluster.ResolveAbandoned(hlc.New(s.Now().Add(-resolveAfter).UnixMilli(), 0)) {
		s.mu.resolver.Reset(resolveAfter)
	} else {
		s.mu.resolver = nil
	}
	s.notifyLocked()
}

func (s *Server) stopTimers() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, at := range s.mu.sessions {
		at.timer.Stop()
	}
	clear(s.mu.sessions)
	if s.mu.closed = true; s.mu.sweeper != nil {
		s.mu.sweeper.Stop()
	}
	if s.mu.resolver != nil {
		s.mu.resolver.Stop()
		s.mu.resolver = nil
	}
}

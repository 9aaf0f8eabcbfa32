package clienttest

import (
	"context"
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// Now returns the cluster's time: the system's, plus the durations passed to [Server.Advance].
func (s *Server) Now() time.Time { return time.Now().Add(time.Duration(s.skipped.Load())) }

// Advance moves the cluster's clock forward by d, as if every client had been paused for that long.
// When it returns, the keys and sessions whose time has passed are gone. Watches deliver the
// deletions and the new time at once, and other clients learn it from their next response.
//
// A session expires if d exceeds its TTL, even if its client is running. The client learns that
// from its next keep-alive. Its own timers and deadlines still follow the system clock.
//
// Advance panics if d is negative.
func (s *Server) Advance(d time.Duration) {
	if d < 0 {
		//lint:allow panic a mistake in a test, which has no error to check
		panic(fmt.Sprintf("clienttest: Advance(%v): the clock cannot go back", d))
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.skipped.Add(int64(d))
	s.mu.cluster.SkipTo(s.present())
	for id := range s.mu.sessions {
		s.endSessionLocked(id)
	}
	s.notifyLocked()
}

// present returns the cluster's time, which is a lower bound for every range's clock.
func (s *Server) present() hlc.Timestamp { return hlc.New(s.Now().UnixMilli(), 0) }

// tickLocked advances every range's clock to the cluster's time. REQUIRES: mu is held.
func (s *Server) tickLocked() {
	now := s.present()
	for _, r := range s.mu.cluster.Ranges {
		r.Clock = max(r.Clock, now)
	}
}

// clock implements a node's Clock service.
type clock struct {
	adminpb.UnimplementedClockServer
	server *Server
}

// ShowClock returns the present.
func (c clock) ShowClock(
	context.Context, *adminpb.ShowClockRequest,
) (*adminpb.ShowClockReply, error) {
	return &adminpb.ShowClockReply{Now: uint64(c.server.present())}, nil
}

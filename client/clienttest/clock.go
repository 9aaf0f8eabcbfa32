package clienttest

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Now returns the cluster's time: the system's, plus the durations passed to [Server.Advance].
func (s *Server) Now() time.Time { return time.Now().Add(time.Duration(s.skipped.Load())) }

// Advance moves the cluster's clock forward by d, as if every client had been paused for that long.
// When it returns, the keys and sessions whose time has passed are gone, and all connected clients
// know the new time. Watches deliver the deletions and the new time at once.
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
	ctx, cancel := context.WithTimeout(context.Background(), announceTimeout)
	defer cancel()
	var announcing sync.WaitGroup // so that a client that is cut off holds up no other
	for _, st := range s.skip(d) {
		announcing.Go(func() { st.announceTime(ctx) })
	}
	announcing.Wait()
}

// skip moves the clock, and returns the open streams.
func (s *Server) skip(d time.Duration) (open []*stream) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.skipped.Add(int64(d))
	s.mu.cluster.SkipTo(s.present())
	for id := range s.mu.sessions {
		s.endSessionLocked(id)
	}
	s.notifyLocked()
	for _, n := range s.mu.nodes {
		open = slices.AppendSeq(open, maps.Keys(n.streams))
	}
	return open
}

// announceTimeout limits the wait for clients that a test has cut off.
const announceTimeout = 5 * time.Second

// announceTime returns once the stream's client knows the time. A client chooses the timestamps of
// some reads by itself, and those must not precede an Advance. It answers a frame of requests with
// a request whose ID is 0.
func (st *stream) announceTime(ctx context.Context) {
	confirmed := make(chan struct{})
	await := func(event <-chan struct{}) bool {
		select {
		case <-event:
			return true
		case <-st.over:
		case <-ctx.Done():
		}
		return false
	}
	if !await(st.greeted) {
		return
	}
	st.mu.Lock()
	st.unconfirmed = append(st.unconfirmed, confirmed)
	st.mu.Unlock()
	if st.send(&kv.Frame{Kind: kv.FrameRequests}) == nil {
		await(confirmed)
	}
}

// confirmTime handles the client's answer to the oldest announcement.
func (st *stream) confirmTime() {
	st.mu.Lock()
	defer st.mu.Unlock()
	if len(st.unconfirmed) > 0 {
		close(st.unconfirmed[0])
		st.unconfirmed = st.unconfirmed[1:]
	}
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

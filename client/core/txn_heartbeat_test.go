package core

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// slowCommit starts a transaction that writes two values in two ranges.
func slowCommit(t *testing.T, valueBytes int, staged bool) (*windowScenario, *Commit) {
	s := newWindowScenario(t)
	if !staged {
		s.core.stageAfter = time.Hour
	}
	s.core.cache.merge(descriptor(2, 2, "\x20", "\x20m", 1, 2, 3), 1)
	s.core.cache.merge(descriptor(3, 2, "\x20m", "\x21", 1, 2, 3), 1)
	value := make([]byte, valueBytes)
	m := &Commit{
		Writes: []kv.Op{{Key: key("a"), Value: value}, {Key: key("z"), Value: value}},
		Done:   func(r *kv.Response) { s.done = append(s.done, r) },
	}
	s.core.Commit(s.now, m)
	return s, m
}

// pass advances time with all nodes alive, and returns how many heartbeats were sent.
func (s *windowScenario) pass(d time.Duration) int {
	s.heartbeats = 0
	for end := s.now + d; s.now < end; {
		s.now += 10 * time.Millisecond
		for n := range ids.NodeID(3) {
			s.core.Heard(s.now, n+1)
		}
		s.core.Tick(s.now)
	}
	return s.heartbeats
}

func TestASlowUploadHasHeartbeatsAndIsSentOnce(t *testing.T) {
	t.Parallel()
	s, _ := slowCommit(t, 4<<20, false)
	for _, verb := range []kv.Verb{kv.VerbLock, kv.VerbCommit} {
		for second := range 20 {
			if n := s.pass(time.Second); n != 3*int(time.Second/heartbeatInterval) {
				t.Fatalf("%v: %d heartbeats to three replicas in second %d", verb, n, second)
			}
		}
		if len(s.sent) != 1 || s.sent[0].Verb != verb {
			t.Fatalf("%d requests are in flight, want one %v", len(s.sent), verb)
		}
		s.answer(0, kv.Response{Timestamp: 900})
	}
	if n := s.pass(time.Second); len(s.done) != 1 || s.done[0].Code != kv.CodeOK || n != 0 {
		t.Errorf("%d heartbeats after the results %+v", n, s.done)
	}
}

// A stalled commit must stop its heartbeats, or its locks would make keys in healthy ranges
// unavailable.
func TestAStalledCommitStopsItsHeartbeats(t *testing.T) {
	t.Parallel()
	s, _ := slowCommit(t, 1, false)
	if s.pass(stallTimeout) == 0 {
		t.Fatal("no heartbeats were sent")
	}
	if n := s.pass(time.Second); n != 0 {
		t.Errorf("%d heartbeats without progress", n)
	}
}

// Nodes cannot abort a parallel commit while one of its ranges is silent, so its coordinator must.
func TestAStalledParallelCommitAbortsAtItsAnchor(t *testing.T) {
	t.Parallel()
	s, m := slowCommit(t, 1, true)
	s.answer(0, kv.Response{Timestamp: 900, Count: kv.Staged})
	s.pass(stallTimeout + 2*heartbeatInterval)
	s.sent = s.sent[len(s.sent)-1:]
	if r := s.sent[0]; r.Verb != kv.VerbDecide || r.Flags != kv.FlagForce {
		t.Fatalf("the last request is %+v", r)
	}
	s.answer(0, kv.Response{Timestamp: 950})
	n := s.pass(2 * releaseTimeout)
	if n != 0 || len(s.done) != 1 || s.done[0].Code != kv.CodeLocked || !m.TimedOut {
		t.Errorf("%d heartbeats, results %+v, timed out %v", n, s.done, m.TimedOut)
	}
}

func TestAnAbortIsNotReportedAsAConflict(t *testing.T) {
	t.Parallel()
	s, m := slowCommit(t, 1, false)
	s.answer(0, kv.Response{Timestamp: 900})
	s.answer(0, kv.Response{Code: kv.CodeLocked, Count: kv.WasAborted})
	s.answer(0, kv.Response{})
	if len(s.done) != 1 || !m.TimedOut || len(m.Contended) != 0 {
		t.Errorf("results %+v, timed out %v, contended %q", s.done, m.TimedOut, m.Contended)
	}
}

package core

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// sentIndex returns the index of the first unanswered request with a verb, or -1.
func (s *windowScenario) sentIndex(verb kv.Verb) int {
	for i, r := range s.sent {
		if r.Verb == verb {
			return i
		}
	}
	return -1
}

func TestOnResolvedWaitsForTheLocksOfAFailedCommit(t *testing.T) {
	t.Parallel()
	for _, staged := range []bool{false, true} {
		s, m := slowCommit(t, 1, staged)
		resolved := false
		s.core.OnResolved(func() { resolved = true })
		s.sent = nil
		s.core.CancelCommit(s.now, m)
		steps := 0
		for ; len(s.sent) > 0 && !resolved; steps++ {
			s.answer(0, kv.Response{Timestamp: 950})
		}
		if !resolved || steps == 0 || len(s.sent) > 0 {
			t.Errorf("staged %v: resolved %v after %d steps, with %d left", staged, resolved, steps,
				len(s.sent))
		}
	}
}

func TestACommitHoldsNoLocksWhileItsAnchorHasNoLeader(t *testing.T) {
	t.Parallel()
	s, m := slowCommit(t, 1, false)
	s.answer(0, kv.Response{Timestamp: 900})
	for end := s.now + 2*stallTimeout; s.sentIndex(kv.VerbResolve) < 0; s.pass(10 * time.Millisecond) {
		for s.sentIndex(kv.VerbCommit) >= 0 {
			s.answerVerb(kv.VerbCommit, kv.Response{Code: kv.CodeNotLeader})
		}
		if s.now > end {
			t.Fatal("the lock in the healthy range is not released")
		}
	}
	s.answerVerb(kv.VerbResolve, kv.Response{})
	if len(s.done) != 1 || s.done[0].Code != kv.CodeLocked || !m.TimedOut {
		t.Fatalf("results %+v, timed out %v", s.done, m.TimedOut)
	}
	s.core.Commit(s.now, m)
	if s.sentIndex(kv.VerbLock) >= 0 {
		t.Fatal("the retry takes a lock before the anchor range has a leader")
	}
	s.answerVerb(kv.VerbReadTimestamp, kv.Response{Timestamp: 990})
	if s.sentIndex(kv.VerbLock) < 0 {
		t.Error("the retry does not continue")
	}
}

func (s *windowScenario) answerVerb(verb kv.Verb, r kv.Response) {
	s.sent = s.sent[s.sentIndex(verb):]
	s.answer(0, r)
}

// The anchor range lacks the scanned span, and loses its leader after the lock step.
func TestACommitHoldsNoLocksWhileItsRefreshHasNoLeader(t *testing.T) {
	t.Parallel()
	s := newWindowScenario(t)
	s.core.cache.merge(descriptor(2, 2, "\x20", "\x20m", 1, 2, 3), 1)
	s.core.cache.merge(descriptor(3, 2, "\x20m", "\x21", 1, 2, 3), 1)
	m := &Commit{
		Since: 800, Reads: []kv.Check{{Key: key("b")}, {Key: key("x"), End: key("y")}},
		Writes: []kv.Op{{Key: key("a")}, {Key: key("z")}},
		Done:   func(r *kv.Response) { s.done = append(s.done, r) },
	}
	s.core.Commit(s.now, m)
	s.answerVerb(kv.VerbLock, kv.Response{Timestamp: 900})
	s.answerVerb(kv.VerbLock, kv.Response{Timestamp: 900})
	released := false
	for end := s.now + 2*stallTimeout; s.now < end; s.pass(10 * time.Millisecond) {
		for len(s.sent) > 0 {
			resp := kv.Response{Code: kv.CodeNotLeader}
			if r := s.sent[0]; string(r.Key) >= string(key("m")) {
				released, resp = released || r.Verb == kv.VerbResolve, kv.Response{}
			}
			s.answer(0, resp)
		}
	}
	if !released {
		t.Fatal("the lock in the healthy range is not released")
	}
	if len(s.done) != 1 || s.done[0].Code != kv.CodeLocked || !m.TimedOut || m.Contended != nil {
		t.Errorf("results %+v, timed out %v, contended %q", s.done, m.TimedOut, m.Contended)
	}
}

package core

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// The first attempt of a transaction's batch was lost and may have been applied. If the retry is
// blocked by another transaction, the outcome stays unknown until that transaction ends.
func TestLostBatchRetriesWhileBlocked(t *testing.T) {
	t.Parallel()
	s := newWindowScenario(t)
	var got []*kv.Response
	s.core.Commit(s.now, &Commit{
		Since: 400, Writes: []kv.Op{{Key: []byte("\x20k"), Expect: kv.ExpectUnchanged, ExpectedVersion: 400}},
		Ticket: 7, Done: func(r *kv.Response) { got = append(got, r) },
	})
	s.core.Lost(s.now, 1)
	s.sent = s.sent[1:]
	for range 20 { // attempts
		for len(s.sent) == 0 {
			s.now += 10 * time.Millisecond
			s.core.Tick(s.now)
		}
		if len(got) > 0 {
			t.Fatalf("the transaction ended with %+v", got[0])
		}
		s.answer(time.Millisecond, kv.Response{Code: kv.CodeLocked})
	}
	for len(s.sent) == 0 {
		s.now += 10 * time.Millisecond
		s.core.Tick(s.now)
	}
	if s.sent[0].Ticket != 0 {
		t.Error("the retry kept the ticket of a lost reservation, so it would starve")
	}
	s.answer(time.Millisecond, kv.Response{Timestamp: 900})
	if len(got) != 1 || got[0].Code != kv.CodeOK {
		t.Errorf("the transaction ended with %+v", got)
	}
}

// A single-key transaction must know its contended key, in order to reserve it.
func TestSingleKeyTransactionReportsItsContendedKey(t *testing.T) {
	t.Parallel()
	for _, code := range []kv.Code{kv.CodeConflict, kv.CodeLocked} {
		s := newWindowScenario(t)
		m := &Commit{
			Since: 400, Writes: []kv.Op{{Key: []byte("\x20k"), Expect: kv.ExpectUnchanged}},
			Done: func(*kv.Response) {},
		}
		s.core.Commit(s.now, m)
		s.answer(time.Millisecond, kv.Response{Code: code})
		if len(m.Contended) != 1 || string(m.Contended[0]) != "\x20k" {
			t.Errorf("%v: %q", code, m.Contended)
		}
	}
}

// A multi-range transaction may be aborted as abandoned while an attempt is lost. It is then
// rejected permanently, and must detect that instead of retrying forever.
func TestATransactionThatIsRefusedAfterALostAttemptEnds(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		lost   kv.Verb
		anchor kv.Response // the anchor range's response to the outcome query
		want   kv.Code
	}{
		"lock":      {kv.VerbLock, kv.Response{}, kv.CodeLocked},
		"recovered": {kv.VerbLock, kv.Response{Timestamp: 900, Found: true}, kv.CodeOK},
		"aborted":   {kv.VerbCommit, kv.Response{Timestamp: 900}, kv.CodeLocked},
		"committed": {kv.VerbCommit, kv.Response{Timestamp: 900, Found: true}, kv.CodeOK},
		"forgotten": {kv.VerbCommit, kv.Response{Timestamp: 900, MaybeApplied: true}, kv.CodeUnknownOutcome},
	} {
		s := newWindowScenario(t)
		if s.core.cfg.PartBytes = 1; c.lost == kv.VerbCommit {
			s.core.stageAfter = time.Hour
		}
		var got []kv.Code
		s.core.Commit(s.now, &Commit{
			Writes: []kv.Op{{Key: key("a")}, {Key: key("b")}},
			Done:   func(r *kv.Response) { got = append(got, r.Code) },
		})
		for step, lost := 0, false; step < 1000 && got == nil; step++ {
			switch {
			case len(s.sent) == 0:
				s.now += 10 * time.Millisecond
				s.core.Tick(s.now)
			case s.sent[0].Verb == c.lost && !lost:
				s.sent, lost = s.sent[1:], true
				s.core.Lost(s.now, 1)
			case s.sent[0].Verb == c.lost && (c.lost == kv.VerbCommit || s.sent[0].Identity.Operation == 0):
				s.answer(time.Millisecond, kv.Response{Code: kv.CodeLocked})
			case s.sent[0].Verb == kv.VerbDecide:
				s.answer(time.Millisecond, c.anchor)
			default:
				s.answer(time.Millisecond, kv.Response{Timestamp: 800, Count: kv.Staged})
			}
		}
		if len(got) != 1 || got[0] != c.want {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}

// After a split, or with a full disk, the batch cannot be resent. The anchor range reports whether
// it was applied, and prevents it from being applied later.
func TestRejectedRetryOfALostBatchQueriesTheOutcome(t *testing.T) {
	t.Parallel()
	for _, refusal := range []kv.Code{kv.CodeCrossRange, kv.CodeReadOnly} {
		for anchor, want := range map[*kv.Response]kv.Code{
			{Timestamp: 900, Found: true}:            kv.CodeOK,
			{Timestamp: 900, Count: kv.StopsBatches}: kv.CodeLocked,
			{Timestamp: 900, MaybeApplied: true}:     kv.CodeUnknownOutcome,
		} {
			s := newWindowScenario(t)
			var got []kv.Code
			s.core.Commit(s.now, &Commit{
				Writes: []kv.Op{{Key: key("a")}, {Key: key("z")}},
				Done:   func(r *kv.Response) { got = append(got, r.Code) },
			})
			id := s.sent[0].Identity
			s.core.Lost(s.now, 1)
			for s.sent = s.sent[1:]; len(s.sent) == 0; s.now += 10 * time.Millisecond {
				s.core.Tick(s.now)
			}
			s.answer(time.Millisecond, kv.Response{Code: refusal})
			if len(s.sent) != 1 || s.sent[0].Verb != kv.VerbDecide || s.sent[0].Identity != id {
				t.Errorf("%v: got %v, and sent %+v", refusal, got, s.sent)
				continue
			}
			s.answer(time.Millisecond, *anchor)
			if len(got) != 1 || got[0] != want {
				t.Errorf("%v: got %v, want %v", refusal, got, want)
			}
		}
	}
}

// A commit that is known to span ranges is not tried as one batch while its first range is being
// looked up again. That would cause another lookup, during which the next commit does the same.
func TestSuspectRangeStillShowsThatACommitSpansRanges(t *testing.T) {
	t.Parallel()
	s := newWindowScenario(t)
	s.core.cache.find(key("k"), false).suspect = true
	m := commit{
		core: s.core, ops: []kv.Op{{Key: key("k")}},
		Commit: &Commit{Reads: []kv.Check{{Key: kv.SessionKey(1)}}},
	}
	if m.fitsOneRange() {
		t.Error("the commit is sent as one batch")
	}
}

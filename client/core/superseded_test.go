package core

import (
	"fmt"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// scripted is a core with one range on three nodes, whose responses the test supplies.
type scripted struct {
	*Core
	clock time.Duration
	sent  []kv.Request
	to    []ids.NodeID
}

func newScripted() *scripted {
	s := &scripted{clock: 1}
	s.Core = New(Config{Client: 1, Random: func() uint64 { return 0 }, PingAfter: time.Hour},
		recorder{send: func(n ids.NodeID, r *kv.Request) {
			s.sent, s.to = append(s.sent, *r), append(s.to, n)
		}})
	s.cache.merge(descriptor(2, 1, "\x20", "\x21", 1, 2, 3), 1)
	s.Stamp(1, 500)
	return s
}

// respond answers the i-th attempt.
func (s *scripted) respond(i int, r kv.Response) {
	r.ID = s.sent[i].ID
	s.Response(s.clock, s.to[i], &r)
}

func (s *scripted) timeOut() {
	s.clock += DefaultAttemptTimeout
	s.Tick(s.clock)
}

// A request waits for another one's search for the leader when its own first attempt is answered.
func TestNoLateResponseStrandsARequestAtAGate(t *testing.T) {
	t.Parallel()
	for _, code := range []kv.Code{
		kv.CodeOverloaded, kv.CodeLocked, kv.CodeUnavailable, kv.CodeNotLeader, kv.CodeWrongRange,
	} {
		t.Run(fmt.Sprint(code), func(t *testing.T) {
			t.Parallel()
			s := newScripted()
			var out *kv.Response
			call := &Call{
				Request: kv.Request{Verb: kv.VerbAtomic, Ops: []kv.Op{{Key: key("a")}}},
				Done:    func(r *kv.Response) { out = r },
			}
			s.Start(s.clock, call)
			s.timeOut()
			s.Start(s.clock, &Call{Request: get("b"), Done: func(*kv.Response) {}})
			s.respond(2, kv.Response{Code: kv.CodeNotLeader})
			s.timeOut()
			if state := call.op.page.state; state != subFollows {
				t.Fatalf("the request is in state %d, not at the gate", state)
			}
			s.respond(0, kv.Response{Code: code})
			s.timeOut()
			for i := 3; i < len(s.sent); i++ {
				s.respond(i, kv.Response{Timestamp: 900})
			}
			if out == nil || out.Code != kv.CodeOK {
				t.Fatalf("result %+v, want a successful retry", out)
			}
		})
	}
}

// Two slow attempts fail while a retry waits for a lookup. If it were sent, it could apply a write
// that the caller was told had failed.
func TestAFailedWriteIsNotSentAgain(t *testing.T) {
	t.Parallel()
	s := newScripted()
	var out *kv.Response
	s.Start(s.clock, &Call{
		Request: kv.Request{Verb: kv.VerbCompareAndSwap, Key: key("a"), Expect: kv.ExpectAbsent},
		Done:    func(r *kv.Response) { out = r },
	})
	s.timeOut()
	s.cache.find(key("a"), false).suspect = true
	s.timeOut()
	s.respond(0, kv.Response{Code: kv.CodeConflict})
	s.respond(1, kv.Response{Code: kv.CodeNotLeader, Leader: 1})
	if out == nil || out.Code != kv.CodeConflict {
		t.Fatalf("result %+v, want a conflict", out)
	}
	s.LookupDone(s.clock, s.lookups[0].token, &adminpb.LookupReply{}, nil)
	s.timeOut()
	if len(s.sent) != 2 {
		t.Fatalf("%d attempts were sent after the call had failed", len(s.sent)-2)
	}
}

func TestAHeldResponseDoesNotEndTheNextPage(t *testing.T) {
	t.Parallel()
	s := newScripted()
	var out *kv.Response
	s.Start(s.clock, &Call{
		Request: kv.Request{Verb: kv.VerbDeleteRange, Key: key("a"), End: key("z"), Timestamp: 400},
		Done:    func(r *kv.Response) { out = r },
	})
	s.timeOut()
	s.respond(1, kv.Response{Code: kv.CodeInternal})
	s.respond(0, kv.Response{Count: 5, More: true, ResumeKey: key("m")})
	s.respond(2, kv.Response{Code: kv.CodeOverloaded})
	s.timeOut()
	s.respond(len(s.sent)-1, kv.Response{Count: 2})
	if out == nil || out.Code != kv.CodeOK || out.Count != 7 {
		t.Fatalf("result %+v, want 7 deleted keys", out)
	}
}

func TestALateRejectionDoesNotShortenTheCurrentAttempt(t *testing.T) {
	t.Parallel()
	s := newScripted()
	s.cache.find(key("a"), false).leader = 0
	s.Start(s.clock, &Call{Request: get("a"), Done: func(*kv.Response) {}})
	s.timeOut()
	s.respond(0, kv.Response{Code: kv.CodeOverloaded})
	if s.Tick(s.clock + probeTimeout); len(s.sent) != 2 {
		t.Fatalf("%d attempts, want 2", len(s.sent))
	}
}

func TestALateFollowerReadDoesNotChangeTheLeader(t *testing.T) {
	t.Parallel()
	s := newScripted()
	for n, rtt := range map[ids.NodeID]time.Duration{1: 20, 2: 1, 3: 90} {
		s.link(n).rtt, s.link(n).pinged = rtt*time.Millisecond, s.clock
	}
	r := get("a")
	r.Flags, r.Timestamp = kv.FlagAnyCopy, 400
	s.Start(s.clock, &Call{Request: r, Done: func(*kv.Response) {}})
	s.timeOut()
	s.respond(0, kv.Response{})
	if leader := s.cache.find(key("a"), false).leader; leader != 1 || fmt.Sprint(s.to) != "[n2 n1]" {
		t.Fatalf("after attempts at %v, the leader is %v", s.to, leader)
	}
}

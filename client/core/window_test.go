package core

import (
	"fmt"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// windowScenario is a core with one cached range, led by node 1, and the requests it has sent.
type windowScenario struct {
	t    *testing.T
	core *Core
	now  time.Duration
	sent []kv.Request // sent and unanswered
	done []*kv.Response

	heartbeats int // number sent
}

func newWindowScenario(t *testing.T) *windowScenario {
	s := &windowScenario{t: t, now: 1}
	s.core = New(Config{Client: 1, Random: func() uint64 { return 0 }}, recorder{
		send: func(_ ids.NodeID, r *kv.Request) {
			switch r.Verb {
			case verbPing:
			case kv.VerbHeartbeat:
				s.heartbeats++
			default:
				s.sent = append(s.sent, *r)
			}
		},
	})
	s.core.cache.merge(descriptor(2, 1, "\x20", "\x21", 1, 2, 3), 1)
	s.core.Stamp(1, 500)
	return s
}

func (s *windowScenario) put(n, bytes int, deadline time.Duration) {
	for i := range n {
		r := put(fmt.Sprint("k", i), "")
		r.Value = make([]byte, bytes)
		s.core.Start(s.now, &Call{
			Request: r, Deadline: deadline,
			Done: func(r *kv.Response) { s.done = append(s.done, r) },
		})
	}
}

// answer responds to the oldest request after a delay.
func (s *windowScenario) answer(after time.Duration, r kv.Response) {
	s.now += after
	r.ID = s.sent[0].ID
	s.sent = s.sent[1:]
	s.core.Response(s.now, 1, &r)
}

func (s *windowScenario) bytes() (n int) {
	for i := range s.sent {
		n += len(s.sent[i].Value)
	}
	return n
}

// 100,000 concurrent calls must queue in the client, not on the node.
func TestWindowLimitsRequestsInFlight(t *testing.T) {
	t.Parallel()
	s := newWindowScenario(t)
	const calls = 100_000
	s.put(calls, 1, 0)
	for len(s.sent) > 0 {
		if len(s.sent) > windowRequests {
			t.Fatalf("%d requests in flight", len(s.sent))
		}
		s.answer(time.Microsecond, kv.Response{Timestamp: 900})
	}
	if len(s.done) != calls || len(s.core.attempts) != 0 || s.core.subTimers() != 0 {
		t.Errorf("%d of %d calls are done, %d attempts and %d timers are left",
			len(s.done), calls, len(s.core.attempts), s.core.subTimers())
	}
}

func TestByteWindowAdaptsToLatency(t *testing.T) {
	t.Parallel()
	s := newWindowScenario(t)
	const size = 1 << 18
	s.put(4000, size, 0)
	first := s.bytes()
	for range 500 {
		s.answer(time.Millisecond/8, kv.Response{Timestamp: 900})
	}
	fast := s.bytes()
	for range 500 {
		s.answer(30*time.Millisecond, kv.Response{Timestamp: 900})
	}
	slow := s.bytes()
	if first > firstWindowBytes || fast <= first || fast > maxWindowBytes || slow >= first {
		t.Errorf("in flight: %d bytes at first, %d with fast responses, %d with slow ones",
			first, fast, slow)
	}
	if slow < size {
		t.Error("nothing is in flight")
	}
	// Small requests do not queue behind large ones, and an oversized request is sent alone.
	waiting := len(s.sent)
	s.put(1, 1, 0)
	if len(s.sent) != waiting+1 {
		t.Error("a small request waits behind large ones")
	}
	for len(s.sent) > 0 {
		s.answer(0, kv.Response{Timestamp: 900})
	}
	s.put(2, 2*maxWindowBytes, 0)
	if len(s.sent) != 1 {
		t.Errorf("%d requests larger than the window are in flight", len(s.sent))
	}
}

func TestQueuedWriteIsReportedAsNotApplied(t *testing.T) {
	t.Parallel()
	s := newWindowScenario(t)
	s.put(windowRequests+10, 1, time.Second)
	s.core.Tick(time.Second)
	codes := map[kv.Code]int{}
	for _, r := range s.done {
		codes[r.Code]++
	}
	if codes[kv.CodeUnavailable] != 10 || codes[kv.CodeUnknownOutcome] != windowRequests {
		t.Errorf("results of %d sent and 10 queued writes: %v", windowRequests, codes)
	}
}

// Requests queued for a node's window are rerouted when that node is lost.
func TestQueuedRequestsAreReroutedWhenTheNodeIsLost(t *testing.T) {
	t.Parallel()
	s := newWindowScenario(t)
	const calls = 3 * windowRequests
	s.put(calls, 1, 0)
	s.sent = nil
	s.core.Lost(s.now, 1)
	if len(s.sent) == 0 {
		t.Fatal("no request probes for the next leader")
	}
	answered := 0
	for len(s.sent) > 0 {
		r := s.sent[0]
		s.sent = s.sent[1:]
		s.now++
		answered++
		s.core.Response(s.now, 2, &kv.Response{ID: r.ID, Timestamp: 900})
	}
	if len(s.done) != calls || answered != calls {
		t.Errorf("%d of %d calls are done after %d responses", len(s.done), calls, answered)
	}
}

// A transaction is resolved by its ID, so its parts must keep that ID while they are queued or
// rerouted.
func TestQueuedTransactionKeepsItsID(t *testing.T) {
	t.Parallel()
	s := newWindowScenario(t)
	s.core.cache.merge(descriptor(2, 2, "\x20", "\x20m", 1, 2, 3), 1)
	s.core.cache.merge(descriptor(3, 2, "\x20m", "\x21", 1, 2, 3), 1)
	const size = 1 << 20
	s.put(2*firstWindowBytes/size, size, 0) // the window is full, and others wait
	for _, keys := range [][]string{{"a"}, {"a", "z"}, {"a", "b", "z"}} {
		m := &Commit{Since: 400, Done: func(r *kv.Response) { s.done = append(s.done, r) }}
		for _, k := range keys {
			m.Writes = append(m.Writes, kv.Op{Key: key(k), Value: make([]byte, size)})
		}
		s.core.Commit(s.now, m)
	}
	identities := map[kv.Identity]kv.Verb{}
	for len(s.sent) > 0 {
		r := s.sent[0]
		if r.Verb != kv.VerbPut {
			if r.Identity.Client != 1 || r.Identity.Sequence == 0 {
				t.Fatalf("%v has the write ID %+v", r.Verb, r.Identity)
			}
			r.Identity.Operation = 0
			identities[r.Identity] = r.Verb
		}
		s.answer(time.Millisecond, kv.Response{Timestamp: 900})
	}
	if len(identities) != 3 || len(s.done) != 2*firstWindowBytes/size+3 {
		t.Errorf("three transactions had the IDs %v; %d calls are done", identities, len(s.done))
	}
}

// Keys may be as large as values, and count towards the frame size.
func TestNoRequestOfATransactionIsLargerThanAFrame(t *testing.T) {
	t.Parallel()
	for name, writes := range map[string]int{"writes": 500, "reads": 1} {
		s := newWindowScenario(t)
		m := &Commit{Since: 400, Done: func(r *kv.Response) { s.done = append(s.done, r) }}
		for i := range 500 {
			k := key(fmt.Sprintf("%04d%s", i, make([]byte, 16<<10)))
			if i < writes {
				m.Writes = append(m.Writes, kv.Op{Key: k})
			} else {
				m.Reads = append(m.Reads, kv.Check{Key: k})
			}
		}
		s.core.Commit(s.now, m)
		for len(s.sent) > 0 {
			r, size := s.sent[0], 0
			for i := range r.Ops {
				size += len(r.Ops[i].Key)
			}
			for i := range r.Checks {
				size += len(r.Checks[i].Key)
			}
			if size > kv.MaxFrameBytes/2 {
				t.Errorf("%s: %v with %d bytes of keys", name, r.Verb, size)
			}
			s.answer(time.Millisecond, kv.Response{Timestamp: 900, Found: true})
		}
		if len(s.done) != 1 || s.done[0].Code != kv.CodeOK {
			t.Errorf("%s: %+v", name, s.done)
		}
	}
}

// A transaction that holds a reservation needs window capacity for its remaining requests. Other
// reservations queued behind it may wait for seconds, which does not mean that the node is slow.
func TestReservationsDoNotBlockOtherRequests(t *testing.T) {
	t.Parallel()
	s := newWindowScenario(t)
	call := func(verb kv.Verb, n int, flags uint8) {
		for i := range n {
			r := put(fmt.Sprint("k", i), "")
			r.Verb, r.Flags, r.Ticket = verb, flags, uint64(i+1)
			s.core.Start(s.now, &Call{Request: r, Done: func(r *kv.Response) { s.done = append(s.done, r) }})
		}
	}
	const crowd = windowRequests + 500
	call(kv.VerbReserve, crowd, 0)
	if len(s.sent) != windowReservations {
		t.Fatalf("%d reservations in flight", len(s.sent))
	}
	s.now += lateResponse + lateResponse/4 // late for an ordinary request
	for range 50 {
		s.answer(time.Millisecond, kv.Response{Timestamp: 900})
	}
	s.put(50, 1, 0)
	s.sent = append(s.sent[len(s.sent)-50:], s.sent[:len(s.sent)-50]...)
	s.now += lateResponse + lateResponse/4
	for range 50 { // a transaction that waited for others and then conflicted
		s.answer(time.Microsecond, kv.Response{Code: kv.CodeConflict, Timestamp: 900})
	}
	before := len(s.sent)
	s.put(windowRequests-windowReservations, 1, 0)
	if got := len(s.sent) - before; got != windowRequests-windowReservations {
		t.Errorf("%d other requests were sent alongside the reservations", got)
	}
	s.put(1, 1, 0)
	call(kv.VerbReserve, 1, kv.FlagDone)
	if r := s.sent[len(s.sent)-1]; r.Flags != kv.FlagDone || len(s.sent) != windowRequests+1 {
		t.Errorf("a reservation release was queued; %d requests were sent", len(s.sent))
	}
	for len(s.sent) > 0 {
		s.answer(time.Millisecond, kv.Response{Timestamp: 900})
	}
	if want := crowd + 50 + windowRequests - windowReservations + 2; len(s.done) != want {
		t.Errorf("%d of %d calls are done", len(s.done), want)
	}
}

// Distance is no reason to shrink the window, even if it lies between the leader and its followers.
func TestByteWindowGrowsOnALongLink(t *testing.T) {
	t.Parallel()
	for _, latency := range []time.Duration{250 * time.Millisecond, maxDistance} {
		s := newWindowScenario(t)
		s.put(400, 1<<18, 0)
		for range 6 {
			s.now += latency
			for range len(s.sent) {
				s.answer(0, kv.Response{Timestamp: 900})
			}
		}
		if s.bytes() < 2*firstWindowBytes {
			t.Errorf("at %v, %d bytes are in flight", latency, s.bytes())
		}
	}
}

package kvservice

import (
	"cmp"
	"context"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/signal"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server/membudget"
)

func testStream(k *Service) *stream {
	conn := k.cfg.Memory.ConnAt(nil)
	return &stream{
		k: k, ctx: context.Background(), ready: signal.New(), sent: signal.New(),
		conn: conn, claim: conn.BatchClaim(membudget.Native),
	}
}

// startGets admits up to n gets.
func startGets(s *stream, n int) (calls []*pending) {
	for range n {
		p := &pending{stream: s, request: &kv.Request{Verb: kv.VerbGet}}
		if p.reserveRequest(membudget.Frame{}) == nil && s.enter(p) {
			calls = append(calls, p)
		}
	}
	return calls
}

func answerGets(calls []*pending, value []byte) {
	for _, p := range calls {
		p.done(cmp.Or(p.refusal, p.Reserve(len(value)), &kv.Response{Value: value}))
	}
}

// Clients that do not read their responses hold on to memory. Together they must stay within the
// node's budget, and later clients must still be served.
func TestClientsThatDoNotReadLeaveMemoryForOthers(t *testing.T) {
	t.Parallel()
	const bound, clients = 100 << 20, 50
	for _, size := range []int{membudget.Small, membudget.Small + 1, 8 << 20} {
		k, value, total := New(Config{Memory: membudget.New(bound)}), make([]byte, size), 0
		for range clients {
			s := testStream(k)
			answerGets(startGets(s, 1000), value)
			for _, q := range s.out {
				total += len(q.response.Value)
			}
		}
		if total > bound || total < bound/8 {
			t.Errorf("values of %d bytes: all clients hold %d, the bound is %d", size, total, bound)
		}
		late := testStream(k)
		answerGets(startGets(late, 1), value[:membudget.Small])
		if len(late.out) != 1 || late.out[0].response.Code != kv.CodeOK {
			t.Errorf("values of %d bytes: a small get was not served", size)
		}
	}
}

// However a request ends, its memory is released, so that another client can use the whole budget.
func TestRequestMemoryIsReleased(t *testing.T) {
	t.Parallel()
	for _, size := range []int{membudget.Small, 1 << 20} {
		for _, closedFirst := range []bool{false, true} {
			k := New(Config{})
			s := testStream(k)
			calls := startGets(s, 1000)
			if closedFirst {
				s.close()
			}
			answerGets(calls, make([]byte, size))
			s.close()
			if n := k.cfg.Memory.Stats().Reserved; n != 0 || s.requests != 0 {
				t.Errorf("size %d, closed first %v: %d bytes and %d requests remain", size, closedFirst, n, s.requests)
			}
		}
	}
}

func TestSmallReadsAreRefusedOnlyForLackOfMemoryAndThenCounted(t *testing.T) {
	t.Parallel()
	const limit, gets = 64 << 20, 800
	k, value, refused := New(Config{Memory: membudget.New(limit)}), make([]byte, 12_000), 0
	for i := range 10 {
		s := testStream(k)
		answerGets(startGets(s, gets), value)
		for _, q := range s.out {
			if q.response.Code != kv.CodeOK {
				refused++
			}
		}
		if held := (i + 1) * gets * len(value); refused > 0 && held < limit*3/4 {
			t.Fatalf("%d gets were refused with %d MiB in flight", refused, held>>20)
		}
	}
	if counted := k.cfg.Memory.Stats().Refused; refused == 0 || counted != uint64(refused) {
		t.Errorf("%d gets were refused, and %d counted", refused, counted)
	}
}

package ranges

import (
	"testing"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A retry may join the queue at any time after its first attempt, and the leader may forget its
// recent writes at any time.
func TestARetryInALongQueueAppliesOnce(t *testing.T) {
	t.Parallel()
	for retryAt := range 40 {
		w := threeNodes(t, nil)
		l := w.leader(2)
		r := l.table.replica(2)
		l.put("k", "v")
		update := func() *kv.Request {
			req := l.putRequest("k", "v")
			req.Verb, req.Expect = kv.VerbCompareAndSwap, kv.ExpectExists
			return req
		}
		req, queue := update(), []*call{l.start(update())}
		first := l.start(req)
		for range 10 {
			queue = append(queue, l.start(update()))
		}
		var retry *call
		known := 0
		for step := 0; step <= retryAt || retry.resp == nil; step++ {
			if step == retryAt {
				retry = l.start(req)
			}
			w.step()
			if known = max(known, len(r.recent.waiting)); step > 0 {
				r.recent.forget(l.clock.Peek(), r.state.Load().applied)
			}
		}
		w.runUntilIdle()
		for _, c := range append(queue, first, retry) {
			wantCode(t, c.resp, kv.CodeOK)
		}
		if retry.resp.Timestamp != first.resp.Timestamp {
			t.Fatalf("a retry in step %d was applied again", retryAt)
		}
		if known != len(queue) || r.recent.waiting != nil {
			t.Fatalf("%d waiting writes needed no search, and %d are left", known, len(r.recent.waiting))
		}
	}
}

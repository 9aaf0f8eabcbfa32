package core

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A node pauses, resumes, and later goes silent permanently. The second silence must be detected as
// fast as the first: a ping delayed by the pause is not a valid round-trip sample.
func TestPauseDoesNotSlowLaterFailureDetection(t *testing.T) {
	t.Parallel()
	for _, stopped := range []time.Duration{0, 300, 900, 1800} {
		stopped *= time.Millisecond
		w := newWorld(t, 1, 3)
		u := w.many(9)
		if stopped > 0 {
			w.pause(1)
			all := u.load(9, 5)
			w.run(stopped, nil)
			w.resume(1)
			w.run(5*time.Second, func() bool { return len(*all) == 45 })
			if len(*all) != 45 {
				t.Fatalf("after a pause of %v, %d of 45 writes completed", stopped, len(*all))
			}
		}
		for range 1000 { // ten seconds of normal load
			u.load(9, 1)
			w.run(10*time.Millisecond, nil)
		}
		w.pause(1)
		for _, r := range w.cluster.Ranges {
			r.Leader = 2 // the other nodes already know the new leader
		}
		began := w.now
		all := u.load(9, 5)
		w.run(20*time.Second, func() bool { return len(*all) == 45 })
		if took := w.now - began; took > 2*DefaultPingAfter+notice {
			t.Errorf("after a pause of %v: %d of 45 writes within %v", stopped, len(*all), took)
		}
	}
}

// No single call waits long enough for a ping, so the node's silence must add up across calls.
func TestCallsWithShortDeadlinesLeaveAFrozenNode(t *testing.T) {
	t.Parallel()
	for _, deadline := range []time.Duration{DefaultPingAfter / 10, DefaultPingAfter * 3 / 2} {
		for _, pause := range []time.Duration{0, time.Minute} {
			for _, request := range []kv.Request{get("k"), put("k", "v"), scanAll()} {
				w := newWorld(t, 1, 3)
				u := w.many(1)
				u.wait(put("k", "v"), 0)
				w.pause(1)
				w.cluster.Ranges[0].Leader = 2
				failures := 0
				for ; u.wait(request, deadline).Code != kv.CodeOK; failures++ {
					if failures == 30 {
						t.Fatalf("%v with a deadline of %v, every %v: the client stays with the frozen node",
							request.Verb, deadline, pause)
					}
					w.run(pause, nil)
				}
			}
		}
	}
}

// A node that answers after the callers have left is only slow.
func TestCallsWithShortDeadlinesStayWithASlowNode(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1, 3)
	u := w.many(1)
	w.delay[1] = DefaultPingAfter / 2
	for range 100 {
		u.wait(get("k"), DefaultPingAfter/10)
	}
	w.run(time.Minute, nil)
	if u.total() != u.to[1] || u.pings > 0 {
		t.Errorf("got requests %v and %d pings, want only requests to node 1", u.to, u.pings)
	}
	u.idle()
}

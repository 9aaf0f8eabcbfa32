package core

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/testseed"
)

// callAndCancel starts a write to the second range and cancels it after the timeout, as package
// client does.
func (u *user) callAndCancel(timeout time.Duration, then func(*kv.Response)) {
	call := &Call{Request: u.w.putTo(1), Done: then}
	call.LastRetry = LastRetryBefore(u.w.now, u.w.now+timeout)
	u.do(func(now time.Duration) { u.core.Start(now, call) })
	u.w.after(timeout, func() { u.do(func(now time.Duration) { u.core.Cancel(now, call) }) })
}

// A write that every node refuses must end as Unavailable, wherever in its cycle of retries the
// deadline falls.
func TestRefusedWritesNeverEndInDoubt(t *testing.T) {
	t.Parallel()
	for _, code := range []kv.Code{kv.CodeNotLeader, kv.CodeUnavailable} {
		w := newWorld(t, testseed.One(t), 3)
		u := w.many(3)
		w.handle = func(n ids.NodeID, r *kv.Request) *kv.Response {
			if r.Verb == verbPing {
				return w.cluster.Handle(n, r)
			}
			return &kv.Response{ID: r.ID, Code: code}
		}
		for timeout := 100 * time.Millisecond; timeout < 900*time.Millisecond; timeout += time.Millisecond {
			var got *kv.Response
			u.callAndCancel(timeout, func(r *kv.Response) { got = r })
			w.run(time.Second, func() bool { return got != nil })
			if got.Code != kv.CodeUnavailable {
				t.Fatalf("refused with %v for %v: %v: %s", code, timeout, got.Code, got.Message)
			}
		}
		u.idle()
	}
}

// When an outage outlasts the callers' timeout, the oldest waiting call is always about to end. The
// client must still find the new leader.
func TestLeaderIsFoundWhileWaitingCallsKeepEnding(t *testing.T) {
	t.Parallel()
	w := newWorld(t, testseed.One(t), 3)
	u := w.many(3)
	w.cluster.Ranges[1].Leader = 0
	const outage, timeout, every = 800 * time.Millisecond, 200 * time.Millisecond, time.Millisecond / 2
	w.lead(1, 2, outage)
	elected, served := w.now+outage, time.Duration(0)
	for at := time.Duration(0); at < 2*outage; at += every {
		w.after(at, func() {
			u.callAndCancel(timeout, func(r *kv.Response) {
				if r.Code == kv.CodeOK && served == 0 {
					served = w.now
				}
			})
		})
	}
	w.run(3*outage, nil)
	if served == 0 || served-elected > notice {
		t.Errorf("the leader was elected at %v, and first served a write at %v", elected, served)
	}
	u.idle()
}

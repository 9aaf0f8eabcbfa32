package core

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client/internal/model"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestOnlyCallsAreShedAndOnlyWhileMemoryIsScarce(t *testing.T) {
	t.Parallel()
	f, scarce := newLateWatcher(t, false), false
	f.core.ShedWhen(func() bool { return scarce })
	f.w.cluster.Ranges[0].Leader = 0
	var codes []kv.Code
	for range 3 {
		call := &Call{Request: put("k", "w"), Done: func(r *kv.Response) { codes = append(codes, r.Code) }}
		f.do(func(now time.Duration) { f.core.Start(now, call) })
	}
	f.w.run(5*lostAfter, nil)
	if len(codes) > 0 {
		t.Fatalf("calls ended with %v while memory was plentiful", codes)
	}
	scarce = true
	f.w.run(lostAfter, nil)
	if len(codes) != 3 || codes[0] != kv.CodeUnavailable {
		t.Errorf("the calls ended with %v, want three that were not applied", codes)
	}
	f.w.cluster.Ranges[0].Leader = 2
	f.until("the watch's change", time.Minute, func() bool { return len(f.got) > 0 })
}

// newShedder returns a client that is short of memory, and knows that n1 leads the only range.
func newShedder(t *testing.T) (*world, *user) {
	w := newWorld(t, 1, 3)
	u := w.many(1)
	u.core.ShedWhen(func() bool { return true })
	return w, u
}

// stall pauses nodes for a while.
func (w *world) stall(d time.Duration, nodes ...ids.NodeID) {
	for _, n := range nodes {
		w.pause(n)
		w.after(d, func() { w.resume(n) })
	}
}

func TestCallsToARangeWithALeaderAreNotShed(t *testing.T) {
	t.Parallel()
	const brief = lostAfter / 4 // long enough to make a node suspect
	// Each case prepares the range for one last call.
	for name, prepare := range map[string]func(*world, *user, *model.Range){
		"its followers name a silent leader": func(w *world, _ *user, _ *model.Range) {
			w.stall(2*lostAfter, 1)
		},
		"an outage ended while no call waited": func(w *world, u *user, r *model.Range) {
			r.Leader = 0
			u.wait(get("k"), 0)
			r.Leader = 1
			w.run(time.Minute, nil)
			w.stall(brief, 1, 2, 3)
		},
		"the leader stalls just after an outage": func(w *world, u *user, r *model.Range) {
			r.Leader = 0
			u.wait(get("k"), 0)
			r.Leader = 1
			u.core.cache.find(key("k"), false).leader = 1 // as a lookup does
			w.stall(brief, 1)
		},
		"an overloaded leader delayed a retry": func(w *world, u *user, r *model.Range) {
			r.Frozen = &kv.Response{Code: kv.CodeOverloaded, RetryAfterMillis: 50}
			w.after(10*time.Millisecond, func() { r.Frozen, w.delay[1] = nil, DefaultPingAfter })
			u.wait(get("k"), DefaultPingAfter)
			w.run(lostAfter-brief, nil)
			w.stall(2*brief, 1, 2, 3)
		},
		"the new leader only rejected calls": func(w *world, u *user, r *model.Range) {
			r.Leader = 0
			u.wait(get("k"), lostAfter-brief)
			r.Leader, r.Frozen = 1, &kv.Response{Code: kv.CodeTooLarge}
			u.wait(get("k"), 0)
			r.Frozen = nil
			w.stall(2*brief, 1, 2, 3)
		},
		"a slow leader returns from each stall": func(w *world, u *user, _ *model.Range) {
			u.core.cfg.AttemptTimeout = time.Minute // as for a large request
			w.pause(2)
			w.pause(3)
			w.handle = func(n ids.NodeID, r *kv.Request) *kv.Response {
				w.delay[n] = 2 * lostAfter
				if r.Verb == verbPing {
					w.delay[n] = 0
				}
				return w.cluster.Handle(n, r)
			}
			for i := range time.Duration(4) {
				w.after((2*i+1)*brief, func() { w.stall(brief, 1) })
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w, u := newShedder(t)
			prepare(w, u, w.cluster.Ranges[0])
			if r := u.wait(get("k"), 0); r.Code != kv.CodeNotFound {
				t.Errorf("the get of a missing key ended with %v: %s", r.Code, r.Message)
			}
		})
	}
}

func TestCallsAreShedHoweverTheRangeIsLost(t *testing.T) {
	t.Parallel()
	reject := func(code kv.Code) func(*world, *model.Range) {
		return func(_ *world, r *model.Range) { r.Frozen = &kv.Response{Code: code} }
	}
	for name, lose := range map[string]func(*world, *model.Range){
		"no quorum":      func(w *world, r *model.Range) { w.kill(1); w.kill(2); r.Leader = 0 },
		"all crashed":    func(w *world, _ *model.Range) { w.kill(1); w.kill(2); w.kill(3) },
		"all silent":     func(w *world, _ *model.Range) { w.stall(time.Hour, 1, 2, 3) },
		"unready leader": reject(kv.CodeNotLeader),
		"unavailable":    reject(kv.CodeUnavailable),
		"stale lookups":  reject(kv.CodeWrongRange),
		"moved away": func(w *world, _ *model.Range) {
			w.handle = func(_ ids.NodeID, r *kv.Request) *kv.Response {
				return &kv.Response{ID: r.ID, Code: kv.CodeWrongRange}
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w, u := newShedder(t)
			lose(w, w.cluster.Ranges[0])
			began := w.now
			for i := range 4 { // only the first call waits for lostAfter
				r := u.wait(get("k"), time.Minute)
				took := w.now - began
				if r.Code != kv.CodeUnavailable || took < lostAfter || took > 2*lostAfter {
					t.Fatalf("call %d ended with %v, %v into the outage", i, r.Code, took)
				}
			}
		})
	}
}

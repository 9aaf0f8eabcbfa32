package core

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// slowCatchUp makes every stream to node 1 deliver nothing for its first delay, except heartbeats
// if requested. It returns how many streams the watcher opens until it has a change.
func (f *watcher) slowCatchUp(delay, limit time.Duration, heartbeats bool) (streams int) {
	f.w.t.Helper()
	var last *watchStream
	for end, beat := f.w.now+limit, f.w.now; len(f.got) == 0; {
		if f.w.now >= end {
			f.w.t.Fatalf("no change after %v and %d streams", limit, streams)
		}
		if f.streams[1] == nil {
			f.streams[1] = &watchStream{watches: f.w.cluster.Watches(1)}
		}
		if s := f.streams[1]; s != last {
			s.down, last = f.w.now+delay, s
			streams++
		}
		if heartbeats && f.w.now >= beat {
			beat += pollTimeout / 3
			f.do(func(now time.Duration) { f.core.Watched(now, 1, &kv.Response{Found: true}) })
		}
		f.w.run(100*time.Microsecond, nil) // at most one message delay
	}
	return streams
}

// newLateWatcher returns a watcher that has yet to catch up with one change.
func newLateWatcher(t *testing.T, prompt bool) *watcher {
	t.Helper()
	w := newWorld(t, 1, 3)
	if r := w.newUser(2).wait(put("k", "v"), time.Minute); r.Code != kv.CodeOK {
		t.Fatalf("put: %+v", r)
	}
	return w.newWatcher("a", "z", func(w *Watch) { w.Prompt = prompt })
}

func TestASlowCatchUpDoesNotStartOverForEver(t *testing.T) {
	t.Parallel()
	for _, prompt := range []bool{false, true} {
		for heartbeats, want := range map[bool]int{true: 1, false: 5} {
			f := newLateWatcher(t, prompt)
			if got := f.slowCatchUp(20*time.Second, 2*time.Minute, heartbeats); got != want {
				t.Errorf("prompt %v, heartbeats %v: %d streams, want %d", prompt, heartbeats, got, want)
			}
			f.until("the usual timeout", 2*pollInterval, func() bool { return f.core.feed(1).doublings == 0 })
		}
	}
}

func TestASlowCatchUpFollowsItsLeader(t *testing.T) {
	t.Parallel()
	const moved = time.Minute
	for _, heartbeats := range []bool{false, true} {
		f := newLateWatcher(t, false)
		f.w.after(moved, func() { f.w.cluster.Ranges[0].Leader = 2 })
		f.slowCatchUp(time.Hour, moved+2*stuckAfter, heartbeats)
	}
}

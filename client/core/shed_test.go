package core

import (
	"testing"
	"time"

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

package core

import (
	"fmt"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/testseed"
)

func TestRangeDeletionWorksOnOneRangePerNodeWhileRangesChange(t *testing.T) {
	t.Parallel()
	const nodes, keys = 3, 120
	seeds, peak := testseed.Source(t), 0
	for range 40 {
		seed := seeds.Uint64()
		w := newWorld(t, seed, nodes)
		w.cluster.PageRows = 3
		u := w.newUser(1)
		for n := range keys {
			if u.wait(put(fmt.Sprintf("k%03d", n), "v"), 0); n%15 == 0 {
				w.cluster.Split(key(fmt.Sprintf("k%03d", n)))
			}
		}
		for n := range ids.NodeID(nodes) {
			u.core.link(n + 1)
		}
		var out *kv.Response
		call := &Call{
			Request: kv.Request{Verb: kv.VerbDeleteRange, Key: key("k005"), End: key("k115")},
			Done:    func(r *kv.Response) { out = r },
		}
		call.Deleted = func(uint64) { peak = max(peak, 1+len(call.op.pending)) }
		u.do(func(now time.Duration) { u.core.Start(now, call) })
		w.faults = true
		for w.shake(20); out == nil; {
			if w.run(time.Millisecond, nil); w.rng.IntN(10) == 0 {
				w.mergeSome()
			}
		}
		w.faults = false
		w.run(time.Minute, nil)
		left := len(w.scanToTheEnd(u, false))
		if out.Code != kv.CodeOK || out.Count != 110 || left != 10 {
			t.Fatalf("seed %d: %+v, and %d keys are left", seed, out, left)
		}
	}
	if peak != nodes {
		t.Errorf("up to %d pages were in flight to %d nodes", peak, nodes)
	}
}

package ranges

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Even a little garbage is collected once it is old enough, without further writes.
func TestSmallGarbageIsEventuallyCollected(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	l := w.leader(2)
	for i := range 5 {
		k := fmt.Sprint("k", i)
		l.put(k, "value")
		l.do(&kv.Request{Verb: kv.VerbDelete, Key: key(k), Identity: l.identity()})
	}
	l.put("stays", "1")
	l.put("stays", "2")
	versions := func() int64 { return w.leader(2).table.replica(2).state.Load().data.Stats.Versions }
	window := int(defaults.GCWindow.Seconds())
	w.maintain(window * 9 / 10)
	if n := versions(); n != 12 {
		t.Fatalf("%d versions within the window", n)
	}
	// A new leader does not inherit the old leader's GC queue.
	w.transfer(2, w.nodes[1+int(l.id)%3].id)
	w.maintain(window * 3 / 2)
	if n := versions(); n != 1 {
		t.Fatalf("%d versions are left long after the window", n)
	}
	w.check()
	for _, n := range w.nodes[1:] {
		if len(slices.Concat(n.table.gcQueue.lists[:]...)) != 0 {
			t.Errorf("%v is still queued for GC without garbage", n.id)
		}
		if n.table.dirty.set != nil {
			t.Errorf("%v still has pending maintenance: %v", n.id, n.table.dirty.set)
		}
	}
}

// GC in an idle range must not leave the clocks below its threshold. A client derives its first
// write's floor from them, and a floor below the threshold is refused.
func TestFirstWriteAfterIdleGCIsAccepted(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	l := w.leader(2)
	l.put("k", "value")
	l.do(&kv.Request{Verb: kv.VerbDelete, Key: key("k"), Identity: l.identity()})
	w.maintain(3 * int(defaults.GCWindow.Seconds()))
	s := w.leader(2).table.replica(2).state.Load()
	if s.threshold == 0 {
		t.Fatal("nothing was collected")
	}
	for _, n := range w.nodes[1:] {
		if now := n.clock.Peek(); now < s.threshold {
			t.Errorf("the clock of %v is at %d, below the threshold %d", n.id, now, s.threshold)
		}
	}
	w.leader(2).put("k", "again")
}

// A GC page that waits during a merge has latched only the range's original keys. It must not
// delete a span in which others are writing.
func TestGCAfterMergeKeepsConcurrentWrites(t *testing.T) {
	t.Parallel()
	w, l, right := halves(t, nil)
	deleted := func(keys ...string) {
		for _, k := range keys {
			l.start(l.putRequest(k, "old"))
		}
		w.runUntilIdle()
		for _, k := range keys {
			l.start(&kv.Request{Verb: kv.VerbDelete, Key: key(k), Identity: l.identity()})
		}
		w.runUntilIdle()
	}
	long := strings.Repeat("k", 60_000)
	deleted("b"+long, "c"+long, "d"+long, "e"+long) // more than a page
	var many []string
	for i := range 1000 {
		many = append(many, fmt.Sprintf("y%03d", i))
	}
	deleted(many...) // enough keys that GC uses a single range deletion for the span
	w.wall += 2 * defaults.GCWindow.Milliseconds()
	w.tick(30)
	r := l.table.replica(2)
	l.table.gcTrigger = 0
	l.holdJobs = true
	must(t, r.enqueue(multiraft.TaskFunc(r.maintain), 0))
	w.runUntilIdle()
	merge := l.startMerge(2, right)
	w.runUntilIdle()
	run := func() {
		jobs := l.jobs
		l.jobs = nil
		for _, job := range jobs {
			job()
		}
	}
	for merge.count == 0 && len(l.jobs) > 0 {
		run()
		w.runUntilIdle()
	}
	if merge.err != nil || merge.count != 1 || r.maint.gc == nil || len(l.jobs) == 0 {
		t.Fatalf("setup failed: merge %+v, GC %+v", merge, r.maint.gc)
	}
	put := l.start(l.putRequest("y500", "new"))
	run()
	l.holdJobs = false
	w.runUntilIdle()
	wantCode(t, put.resp, kv.CodeOK)
	if v := l.get("y500"); v != "new" {
		t.Errorf("an acknowledged write was lost: %q", v)
	}
	w.check()
}

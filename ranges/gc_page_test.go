package ranges

import (
	"fmt"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// startGC makes all garbage of range 2 collectable and starts a pass. It returns the job that reads
// the first page.
func (n *node) startGC() (read func()) {
	n.w.t.Helper()
	n.w.wall += 2 * defaults.GCWindow.Milliseconds()
	n.table.gcTrigger, n.holdJobs = 0, true
	r := n.table.replica(2)
	must(n.w.t, r.enqueue(multiraft.TaskFunc(r.maintain), 0))
	n.w.runUntilIdle()
	if len(n.jobs) != 1 {
		n.w.t.Fatalf("%d jobs, want one page", len(n.jobs))
	}
	read, n.jobs, n.holdJobs = n.jobs[0], nil, false
	return read
}

// Collecting overwritten values neither blocks writes nor makes them read from disk.
func TestWritesDoNotWaitForGCOfOverwrites(t *testing.T) {
	t.Parallel()
	w := oneNode(t, nil)
	n := w.nodes[1]
	n.put("k", "1")
	n.put("k", "2")
	read := n.startGC()
	n.put("k", "3")
	floor := n.table.replica(2).recent.memFloor
	read()
	w.runUntilIdle()
	if s := w.stats(2); s.Versions != 2 || n.get("k") != "3" {
		t.Errorf("after the pass: %+v", s)
	}
	if n.table.replica(2).recent.memFloor != floor {
		t.Error("the pass emptied the recent-write cache")
	}
	w.check()
}

// putLostToGC reports whether a put is lost that lands in a run of deleted keys after GC has read
// them.
func putLostToGC(t *testing.T) bool {
	w := oneNode(t, nil)
	n := w.nodes[1]
	for i := range 1000 { // enough for a range tombstone
		n.start(&kv.Request{Verb: kv.VerbDelete, Key: key(fmt.Sprint("k", i)), Identity: n.identity()})
	}
	w.runUntilIdle()
	read := n.startGC()
	put := n.start(n.putRequest("k5", "new"))
	read()
	w.runUntilIdle()
	wantCode(t, put.resp, kv.CodeOK)
	if s := w.stats(2); s.Tombstones != 0 {
		t.Fatalf("the tombstones were not collected: %+v", s)
	}
	return n.get("k5") != "new"
}

func TestGCOfTombstonesKeepsConcurrentPuts(t *testing.T) {
	t.Parallel()
	if putLostToGC(t) {
		t.Error("an acknowledged put was lost")
	}
}

// splitDuringGC splits range 2 after GC has read a page with garbage of both halves.
func splitDuringGC(t *testing.T) (w *world, right ids.RangeID) {
	w = oneNode(t, nil)
	n := w.nodes[1]
	for _, k := range []string{"a", "a", "x", "x"} {
		n.put(k, "v")
	}
	read := n.startGC()
	n.holdJobs = true
	n.table.Split(2, key("m"), func(_, _ *metapb.RangeDescriptor, err error) { must(t, err) })
	w.runUntilIdle() // the split holds its latch, and waits for its statistics
	read()
	w.runUntilIdle()
	n.holdJobs = false
	w.runUntilIdle()
	return w, n.table.find(key("x")).id
}

func TestGCPageIsReadAgainAfterSplit(t *testing.T) {
	t.Parallel()
	w, right := splitDuringGC(t)
	if l, r := w.stats(2), w.stats(right); l.Versions != 1 || r.Versions != 2 {
		t.Errorf("the halves have %+v and %+v", l, r)
	}
	w.check()
}

// Ranges with consecutive IDs advance their thresholds at different times.
func TestGCPassesAreSpreadOverAStep(t *testing.T) {
	t.Parallel()
	step := defaults.GCWindow.Milliseconds() / gcSteps
	total := 0
	for wall := step; wall < 2*step; wall += 1000 {
		due := 0
		for id := ids.RangeID(2); id < 50; id++ {
			if gcStep(id, wall+1000, step) > gcStep(id, wall, step) {
				due++
			}
		}
		if total += due; due > 2 {
			t.Errorf("%d of 48 ranges are due in one second", due)
		}
	}
	if total != 48 {
		t.Errorf("%d passes in one step, want one for each of 48 ranges", total)
	}
}

// Under sustained overwrites the garbage levels off. A range that is mostly live is read less often
// than one that is mostly garbage.
func TestGCKeepsUpWithFewPasses(t *testing.T) {
	t.Parallel()
	const window = 32 // seconds, with one put in each
	for keys, steps := range map[int]int{window: gcCoarseSteps, 1: gcSteps} {
		w := oneNode(t, func(c *Config) { c.GCWindow = window * time.Second })
		n := w.nodes[1]
		n.table.gcTrigger = 1
		r, passes := n.table.replica(2), 0
		for i := range 4 * window {
			before := r.state.Load().threshold
			n.put(fmt.Sprint("k", i%keys), "v")
			w.maintain(1)
			if i >= 2*window && r.state.Load().threshold != before {
				passes++
			}
			if v := int(w.stats(2).Versions); v > keys+window+window/steps {
				t.Fatalf("%d keys have %d versions after %d s", keys, v, i)
			}
		}
		if passes != 2*steps {
			t.Errorf("%d keys: %d passes in two windows, want %d", keys, passes, 2*steps)
		}
	}
}

// A range is compacted when its garbage has drained, but not while overwrites keep replacing it.
func TestOverwrittenRangeIsCompactedOnlyAfterTheOverwrites(t *testing.T) {
	t.Parallel()
	w := oneNode(t, nil)
	n, value := w.nodes[1], string(make([]byte, minDeadBytes/4))
	overwrite := func(times int) {
		for range times {
			n.put("k", value)
		}
	}
	overwrite(10)
	read := n.startGC()
	overwrite(3)
	read()
	w.runUntilIdle()
	dead := &n.table.replica(2).garbage // reset when a compaction is requested
	if dead.versions != 9 {
		t.Fatalf("during overwrites, %d collected versions await a compaction, want 9", dead.versions)
	}
	n.startGC()()
	w.runUntilIdle()
	if s := w.stats(2); s.Versions != 1 || dead.versions != 0 {
		t.Errorf("no compaction after the garbage drained: %+v, %+v", s, *dead)
	}
}

// A split holds its latch while it waits for a full-range scan, so GC pages use another executor.
func TestGCDoesNotOccupyTheFullScanExecutor(t *testing.T) {
	t.Parallel()
	scans := 0
	w := oneNode(t, func(c *Config) {
		c.Collect = c.Execute
		c.FullScan = func(job func()) { scans++; c.Execute(job) }
	})
	n := w.nodes[1]
	n.put("k", "1")
	n.put("k", "2")
	scans = 0
	n.startGC()()
	w.runUntilIdle()
	if s := w.stats(2); s.Versions != 1 || scans != 0 {
		t.Errorf("%d full-range scans; after the pass: %+v", scans, s)
	}
}

// The collection that follows a compaction does not stop a keyspace's writes, or make a retry of
// one apply twice.
func TestProceduresDoNotWaitForGCOfOverwrites(t *testing.T) {
	t.Parallel()
	s := newSpace(t, nil)
	n, last := s.leader(s.id), int64(0)
	first := s.request(put("k", "first"))
	n.do(first)
	for i := range 20 {
		last = revision(t, n.do(s.request(put("k", fmt.Sprint(i)))))
	}
	must(t, s.run(&pb.CompactionRequest{Revision: last}, &pb.CompactionResponse{}))
	r := n.table.replica(s.id)
	n.holdJobs = true
	must(t, r.enqueue(multiraft.TaskFunc(r.maintain), 0))
	s.runUntilIdle()
	during := n.start(s.request(put("k", "new")))
	if s.runUntilIdle(); r.maint.gc == nil || during.resp == nil {
		t.Fatalf("pass %v, response %v; want both", r.maint.gc, during.resp)
	}
	n.holdJobs = false
	s.runUntilIdle()
	if stats := r.state.Load().data.Stats; stats.Versions > 10 {
		t.Errorf("after the pass: %+v", stats)
	}
	wantCode(t, n.do(first), kv.CodeUnknownOutcome)
	for at, want := range map[int64]string{last: "19", 0: "new"} {
		if got := s.get(&pb.RangeRequest{Key: []byte("k"), Revision: at}); string(got.Kvs[0].Value) != want {
			t.Errorf("revision %d has %v, want %q", at, got, want)
		}
	}
	s.check()
}

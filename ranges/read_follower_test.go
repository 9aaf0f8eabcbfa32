package ranges

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func getAsOf(k string, at hlc.Timestamp) *kv.Request {
	return &kv.Request{Verb: kv.VerbGet, Flags: kv.FlagAnyCopy, Key: key(k), Timestamp: at}
}

// followers returns the nodes that do not lead a range.
func (w *world) followers(r ids.RangeID) (list []*node) {
	l := w.leader(r)
	for _, n := range w.nodes[1:] {
		if n != l {
			list = append(list, n)
		}
	}
	return list
}

func TestFollowerReadsAtClosedTimestamp(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	l := w.leader(2)
	first := l.put("k", "old")
	l.put("k", "new")
	last := l.put("m", "other")
	w.tick(2)
	w.drop = func(_, _ ids.NodeID, _ *multiraft.Message) bool { return true } // isolated from here on
	for _, n := range w.followers(2) {
		if r := n.do(getAsOf("k", first)); string(r.Value) != "old" || r.Timestamp != first {
			t.Fatalf("%v: %+v", n.id, r)
		}
		if r := n.do(getAsOf("k", last)); string(r.Value) != "new" {
			t.Fatalf("%v: %+v", n.id, r)
		}
		wantCode(t, n.do(getAsOf("none", last)), kv.CodeNotFound)
		rows := n.do(&kv.Request{
			Verb: kv.VerbScan, Flags: kv.FlagAnyCopy, Key: key("a"), End: key("z"), Timestamp: last,
		})
		if len(rows.Rows) != 2 || rows.Timestamp != last {
			t.Fatalf("%v: %+v", n.id, rows)
		}
		// Followers refuse a timestamp that is not closed, a read of the newest value, and a read
		// without the flag.
		wantCode(t, n.do(getAsOf("k", last+1000)), kv.CodeNotLeader)
		wantCode(t, n.do(getAsOf("k", 0)), kv.CodeNotLeader)
		wantCode(t, n.do(&kv.Request{Verb: kv.VerbGet, Key: key("k"), Timestamp: first}),
			kv.CodeNotLeader)
	}
}

func TestFollowerReadClosesIdleRange(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	l := w.leader(2)
	l.put("k", "v")
	w.tick(50)
	before := l.table.replica(2).state.Load().applied
	w.tick(50)
	at := hlc.New(w.wall-1000, 0)
	f := w.followers(2)[0]
	wantCode(t, f.do(getAsOf("k", at)), kv.CodeNotLeader)
	for range 5 { // the client falls back to the leader, which closes the timestamp once
		wantCode(t, l.do(getAsOf("k", at)), kv.CodeOK)
	}
	w.tick(2)
	for _, f := range w.followers(2) {
		if r := f.do(getAsOf("k", hlc.New(w.wall-500, 0))); string(r.Value) != "v" {
			t.Fatalf("%v: %+v", f.id, r)
		}
	}
	if now := l.table.replica(2).state.Load().applied; now != before+1 {
		t.Fatalf("follower reads caused %d log entries, want 1", now-before)
	}
}

func TestOnlyFollowersWithoutReadsLagOnACrowdedNode(t *testing.T) {
	t.Parallel()
	w := newCrowdedWorld(t)
	l, f := w.leader(2), w.followers(2)[0]
	readsAfterASecond := func() (*kv.Request, kv.Code) {
		get := getAsOf("k", l.put("k", "v"))
		w.tick(10)
		return get, f.do(get).Code
	}
	get, code := readsAfterASecond()
	if code != kv.CodeNotLeader {
		t.Fatalf("the follower does not lag: %v", code)
	}
	wantCode(t, l.do(get), kv.CodeOK) // as the client would
	w.tick(1)
	wantCode(t, f.do(get), kv.CodeOK)
	if _, code := readsAfterASecond(); code != kv.CodeOK {
		t.Errorf("the follower lags again: %v", code)
	}
	if w.leader(1).table.replica(1).mayLag() {
		t.Error("the system range's followers may lag")
	}
}

func TestFollowerRefusesReadsOfMissingData(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	l := w.leader(2)
	first := l.put("k", "v")
	w.tick(2)
	f := w.followers(2)[0]
	r := f.table.replica(2)
	old := r.state.Load()
	for name, change := range map[string]func(*state){
		"halted":    func(s *state) { s.lead.halted = true },
		"collected": func(s *state) { s.threshold = first },
		"destroyed": func(s *state) { s.destroyed = true },
	} {
		s := *old
		change(&s)
		r.state.Store(&s)
		if resp := f.do(getAsOf("k", first)); resp.Code == kv.CodeOK {
			t.Errorf("%s: the follower returned %+v", name, resp)
		}
	}
	r.state.Store(old)
	f.holdJobs = true
	c := f.start(getAsOf("k", first))
	r.reads.replace() // a snapshot arrives before the iterator is open
	f.holdJobs = false
	w.runUntilIdle()
	r.reads.replaced()
	wantCode(t, c.resp, kv.CodeNotLeader)
}

// Two followers can commit and apply a write while the leader still waits for its own disk.
func TestAGetIsNotOlderThanWhatAFollowerHasShown(t *testing.T) {
	t.Parallel()
	for _, cacheBytes := range []int64{0, 1 << 20} {
		w := threeNodes(t, func(c *Config) { c.RowCacheBytes = cacheBytes })
		w.lease = leased
		for _, n := range w.nodes[1:] {
			t.Cleanup(n.table.Close)
		}
		l := w.leader(2)
		l.put("k", "old")
		if cacheBytes > 0 {
			l.warm("k")
		}
		l.holdSyncs = true
		put := l.start(l.putRequest("k", "new"))
		w.runUntilIdle()
		l.start(l.putRequest("m", "carries the commit index"))
		w.tick(3)
		follower := w.followers(2)[0]
		shown := follower.do(getAsOf("k", follower.table.replica(2).state.Load().closed))
		if put.count != 0 || string(shown.Value) != "new" {
			t.Fatalf("the follower is not ahead of the leader: %+v", shown)
		}
		get := l.start(&kv.Request{Verb: kv.VerbGet, Key: key("k")})
		w.runUntilIdle()
		l.holdSyncs = false
		w.runUntilIdle()
		if get.count != 1 || string(get.resp.Value) != "new" {
			t.Errorf("with a cache of %d bytes, the later get returned %q", cacheBytes, get.resp.Value)
		}
	}
}

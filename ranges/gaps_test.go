package ranges

import (
	"fmt"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/reqtrace"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

const deletedItems = 200

// drainQueue leaves deletedItems tombstones in q/, followed by the live key q/last.
func (n *node) drainQueue() {
	for i := range deletedItems {
		n.start(&kv.Request{Verb: kv.VerbDelete, Key: key(fmt.Sprintf("q/%03d", i)), Identity: n.identity()})
	}
	n.put("q/last", "v")
}

func queueRequest(verb kv.Verb) *kv.Request {
	return &kv.Request{Verb: verb, Key: key("q/"), End: key("q0")}
}

func (n *node) wantHead(want string) {
	n.w.t.Helper()
	req := queueRequest(kv.VerbScan)
	req.Limit = 1
	if resp := n.do(req); len(resp.Rows) != 1 || string(resp.Rows[0].Key[1:]) != want {
		n.w.t.Fatalf("got %+v, want the row %s", resp, want)
	}
}

func TestEveryKindOfReadPaysForDeletedKeysOnce(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(*node, *kv.Request){
		"scan":   func(*node, *kv.Request) {},
		"export": func(_ *node, r *kv.Request) { r.Verb = kv.VerbExport },
		"reverse scan": func(_ *node, r *kv.Request) {
			r.Flags, r.Key = kv.FlagReverse, key("a")
		},
		"range deletion": func(n *node, r *kv.Request) {
			r.Verb, r.End = kv.VerbDeleteRange, key("q/a")
			r.Timestamp, r.Identity = n.clock.Peek(), n.identity()
		},
	} {
		n := oneNode(t, nil).nodes[1]
		n.put("a", "v")
		n.drainQueue()
		for i, want := range []int{deletedItems, 0} {
			req, before := queueRequest(kv.VerbScan), n.table.Counters().DeletedKeys
			req.Trace = &reqtrace.Trace{}
			change(n, req)
			wantCode(t, n.do(req), kv.CodeOK)
			got := int(n.table.Counters().DeletedKeys - before)
			if got != want || req.Trace.DeletedKeys() != want {
				t.Errorf("%s %d steps over %d keys, and traces %d; want %d", name, i, got, req.Trace.DeletedKeys(), want)
			}
		}
	}
}

// The range's own writes divide its gaps. These are the other ways in which a key can appear.
func TestAGapHidesNoKeyThatArrivesWithoutAWrite(t *testing.T) {
	t.Parallel()
	t.Run("merge", func(t *testing.T) {
		w := oneNode(t, nil)
		n := w.nodes[1]
		n.drainQueue()
		n.wantHead("q/last")
		_, right := w.split(2, "m")
		w.tick(3)
		n.put("q/100", "late")
		w.merge(2, ids.RangeID(right.GetRangeId()))
		n.wantHead("q/100")
	})
	t.Run("snapshot", func(t *testing.T) {
		w := threeNodes(t, nil)
		old := w.leader(2)
		old.drainQueue()
		old.wantHead("q/last")
		r := old.table.replica(2)
		must(t, r.Restored())
		if old.table.gaps.Bytes() != 0 {
			t.Error("a gap has outlived a snapshot")
		}
	})
}

func TestAJobThatOutlivesASplitRecordsNoGap(t *testing.T) {
	t.Parallel()
	w := oneNode(t, nil)
	n := w.nodes[1]
	n.drainQueue()
	w.split(2, "m")
	it, err := n.table.replica(2).openSpan(key("q/"), key("q0"))
	must(t, err)
	_, err = it.NextExpiry(key("q/"), key("q0"), n.table.cfg.Clock.Peek())
	must(t, err)
	if must(t, it.Close()); n.table.gaps.Bytes() != 0 {
		t.Error("the left range has a gap in the right one")
	}
}

func TestAFollowersGapsFollowTheWritesThatItApplies(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	old := w.leader(2)
	old.drainQueue()
	old.wantHead("q/last")
	w.transfer(2, w.followers(2)[0].id)
	w.leader(2).put("q/100", "late")
	w.transfer(2, old.id)
	if old.wantHead("q/100"); old.table.Counters().DeletedKeys != deletedItems {
		t.Errorf("the scans stepped over %d keys", old.table.Counters().DeletedKeys)
	}
}

func TestAKeyspacePaysForDeletedKeysOnce(t *testing.T) {
	t.Parallel()
	s := newSpace(t, nil)
	l := s.leader(s.id)
	for i := range 2 * maxPipelinedKeys {
		l.start(s.request(put(fmt.Sprintf("lock/%04d", i), "")))
	}
	all := &pb.DeleteRangeRequest{Key: []byte("lock/"), RangeEnd: []byte("lock0")}
	s.runUntilIdle()
	for range 2 {
		must(t, s.run(all, &pb.DeleteRangeResponse{}))
	}
	before := l.table.Counters().DeletedKeys
	must(t, s.run(lockRequest("lock/", "own"), &pb.TxnResponse{}))
	got := s.get(&pb.RangeRequest{Key: all.Key, RangeEnd: all.RangeEnd})
	if stepped := l.table.Counters().DeletedKeys - before; stepped != 0 || len(got.Kvs) != 1 {
		t.Errorf("got %v after stepping over %d keys", got.Kvs, stepped)
	}
}

package ranges

import (
	"fmt"
	"testing"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// flush flushes the memtables, and lets the store's filter see that.
func (n *node) flush() {
	n.w.t.Helper()
	must(n.w.t, n.store.Flush())
	must(n.w.t, n.store.DeleteObsoleteSegments())
}

func TestOnlyGetsOfFlushedKeysSkipTheMemtables(t *testing.T) {
	t.Parallel()
	n := oneNode(t, nil).nodes[1]
	n.put("flushed", "1")
	n.put("rewritten", "1")
	n.flush()
	n.put("rewritten", "2")
	for _, c := range []struct {
		verb  kv.Verb
		key   string
		skips bool
	}{
		{kv.VerbGet, "flushed", true}, {kv.VerbGet, "absent", true}, {kv.VerbGet, "rewritten", false},
		{kv.VerbScan, "flushed", false}, {kv.VerbAsk, "flushed", false},
	} {
		rd := &read{req: &kv.Request{Verb: c.verb, Key: key(c.key)}}
		var view readView
		must(t, view.open(n.store.State(), []*read{rd}, nil, nil))
		if (view.flushed != nil) != c.skips || (view.all != nil) == c.skips {
			t.Errorf("%v of %q opened %+v", c.verb, c.key, view)
		}
		n.table.closeView(&view)
	}
}

// A frame mixes flushed, rewritten and deleted keys, and a flush may finish before any of its steps.
func TestGetsSeeEveryWriteWheneverItIsFlushed(t *testing.T) {
	t.Parallel()
	for _, flushAt := range []string{"never", "fix", "iterator", "check"} {
		for _, lease := range []bool{false, true} {
			w := oneNode(t, nil)
			n := w.nodes[1]
			if w.lease = nil; lease {
				w.lease = leased
			}
			want := map[string]string{"a": "old", "b": "new", "c": "", "d": "old", "e": "new"}
			for _, k := range []string{"a", "b", "c", "d"} {
				n.put(k, "old")
			}
			n.flush()
			n.put("b", "new")
			n.put("e", "new")
			n.do(&kv.Request{Verb: kv.VerbDelete, Key: key("c"), Identity: n.identity()})
			n.table.cfg.Pause = func(step string, resume func()) {
				if step == flushAt {
					n.flush()
				}
				resume()
			}
			var calls []Call
			got := map[string]string{}
			for _, k := range []string{"e", "c", "a", "d", "b"} {
				calls = append(calls, Call{&kv.Request{Verb: kv.VerbGet, Key: key(k)}, func(r *kv.Response) {
					got[k] = string(r.Value)
				}})
			}
			n.table.SubmitBatch(calls)
			w.runUntilIdle()
			if fmt.Sprint(got) != fmt.Sprint(want) {
				t.Errorf("flush at %s, lease %v: got %v", flushAt, lease, got)
			}
		}
	}
}

package etcd

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// The candidates for an event are the watchers that match it, and each watcher once when its start
// revision is about to be reached.
func TestAChangeFindsItsWatchersAndNoOthers(t *testing.T) {
	t.Parallel()
	random := rand.New(rand.NewPCG(5, 6))
	draw := func() (key []byte) {
		for range 1 + random.IntN(3) {
			key = append(key, "\x00ab\xfe\xff"[random.IntN(5)])
		}
		return key
	}
	a, there := newWatcherGroup(), []*watcher{}
	for revision := int64(2); revision < 3000; revision++ {
		r := &pb.WatchCreateRequest{Key: draw()}
		kind := random.IntN(4)
		if last := len(r.Key) - 1; kind == 1 && r.Key[last] != 0xff {
			r.RangeEnd = bytes.Clone(r.Key)
			r.RangeEnd[last]++
		} else if kind == 2 {
			r.RangeEnd = draw()
		}
		w := newWatcher(&watchSession{}, r)
		w.first = revision + 1 + random.Int64N(5)
		a.add(w)
		if there = append(there, w); len(there) > 100 {
			i := random.IntN(len(there))
			a.remove(there[i])
			a.remove(there[i])
			there = slices.Delete(there, i, i+1)
		}
		g, keys := &revisionEvents{revision: revision}, [][]byte{draw(), draw(), draw()}
		slices.SortFunc(keys, bytes.Compare)
		for _, key := range keys {
			g.events = append(g.events, &mvccpb.Event{Kv: &mvccpb.KeyValue{Key: key}})
		}
		found := a.candidates(g)
		for _, w := range there {
			_, got := found[w]
			if want := slices.ContainsFunc(g.events, w.wants) || revision+1 == w.first; got != want {
				t.Fatalf("%q: the watcher of [%q, %q) is found: %v", keys, w.key, w.end, got)
			}
		}
	}
	for _, w := range there {
		a.remove(w)
	}
	if n := len(a.all) + a.spans.Len() + a.early.Len(); n > 0 {
		t.Errorf("%d entries are left", n)
	}
}

package core

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// prefixesOf cuts keys after their first delimiter, and keeps any duplicates.
func prefixesOf(keys []string, delimiter string) (prefixes []string) {
	for _, k := range keys {
		prefixes = append(prefixes, strings.SplitAfter(k, delimiter)[0])
	}
	return prefixes
}

func TestAPrefixOfManyRangesCostsNoRequestToEach(t *testing.T) {
	t.Parallel()
	inBothDirections(t, func(t *testing.T, r kv.Request, ordered func([]string) []string) {
		// "k000", "k001" and "k002" have 100 ranges each.
		w := newSpanWorld(t, 1, 300, 1, 1)
		want := ordered([]string{"k000", "k001", "k002"})
		for _, limit := range []uint32{0, 10} {
			r.Delimiter, r.Limit = &kv.Delimiter{Bytes: []byte("012"), Offset: 4, AnyByte: true}, limit
			w.scans = 0
			var keys []string
			trips := w.trips(func() { keys, _ = w.scan(r, -1) })
			for i := range keys {
				keys[i] = keys[i][:4]
			}
			// With a limit, the first range is tried alone.
			if !slices.Equal(keys, want) || w.scans > 8 || trips > 1+min(int(limit), 1) {
				t.Errorf("limit %d: %d requests and %d round trips for %q", limit, w.scans, trips, keys)
			}
		}
	})
}

// Ranges split, merge and move during the scans, and pages are short. Until an upgrade is
// finalized, the client has to drop rows itself.
func TestEachCommonPrefixIsReturnedOnce(t *testing.T) {
	t.Parallel()
	inBothDirections(t, func(t *testing.T, r kv.Request, ordered func([]string) []string) {
		for seed := range uint64(60) {
			w := &spanWorld{world: newWorld(t, seed, 3)}
			w.u, w.cluster.PageRows = w.newUser(1), 1+w.rng.IntN(8)
			old := seed%3 == 0
			if old {
				w.u.core.version = version.Delimiters - 1
			}
			w.handle = func(n ids.NodeID, r *kv.Request) *kv.Response {
				if old && r.Delimiter != nil {
					t.Fatalf("seed %d: the delimiter was sent before the upgrade was finalized", seed)
				}
				return w.handleWithLimits(n, r)
			}
			for i, sparse := 0, 1+w.rng.IntN(12); i < 400; i++ {
				k := fmt.Sprintf("k%03d", i)
				if w.rng.IntN(sparse) == 0 {
					w.keys = append(w.keys, k)
					w.u.wait(put(k, "v"), 0)
				}
				if w.rng.IntN(8) == 0 {
					w.cluster.Split(key(k))
				}
			}
			for range 6 {
				w.listWhileRangesChange(t, seed, r, ordered(w.keys))
			}
		}
	})
}

func (w *spanWorld) listWhileRangesChange(t *testing.T, seed uint64, r kv.Request, keys []string) {
	delimiter := fmt.Sprint(w.rng.IntN(4))
	want := slices.Compact(prefixesOf(keys, delimiter))
	r.Delimiter = &kv.Delimiter{Bytes: []byte(delimiter), Offset: 1}
	stop := -1
	if w.rng.IntN(2) == 0 {
		stop = 1 + w.rng.IntN(len(want))
		r.Limit, want = uint32(stop), want[:stop]
	}
	for range 10 {
		w.after(time.Duration(w.rng.Int64N(int64(20*time.Millisecond))), func() {
			w.cluster.Split(key(fmt.Sprintf("k%03d", w.rng.IntN(400))))
			w.cluster.Ranges[w.rng.IntN(len(w.cluster.Ranges))].Leader = ids.NodeID(1 + w.rng.IntN(3))
			w.mergeAt(w.rng.IntN(len(w.cluster.Ranges)))
		})
	}
	got, last := w.scan(r, stop)
	if got = prefixesOf(got, delimiter); last.Code != kv.CodeOK || !slices.Equal(got, want) {
		t.Fatalf("seed %d, delimiter %s, limit %d: %v\n got %q\nwant %q",
			seed, delimiter, r.Limit, last.Code, got, want)
	}
}

// A transaction that trusted the whole span could read a stale key from such a range.
func TestASnapshotIsNotCurrentForRangesThatWerePassed(t *testing.T) {
	t.Parallel()
	w := newSpanWorld(t, 1, 10, 1, 1)
	r := scanAll()
	r.Delimiter = &kv.Delimiter{Bytes: []byte("k"), Offset: 1}
	for limit, want := range map[uint32]bool{0: true, 5: false} {
		r.Limit = limit
		if page := w.u.wait(r, time.Minute); len(page.Rows) != 1 || page.Ahead.Current != want {
			t.Errorf("limit %d: %+v", limit, page)
		}
	}
}

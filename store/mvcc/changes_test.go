package mvcc

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"reflect"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// changes returns the expected result of Changes without a limit.
func (m *model) changes(start, end []byte, after, upto hlc.Timestamp) (list []Change) {
	for _, k := range m.keys {
		if bytes.Compare(k, start) < 0 || bytes.Compare(k, end) >= 0 {
			continue
		}
		for _, v := range m.versions[string(k)] {
			if v.Timestamp > after && v.Timestamp <= upto {
				c := Change{Key: k, Timestamp: v.Timestamp, Deleted: v.Tombstone}
				if !v.Tombstone {
					c.Value = v.Value
				}
				list = append(list, c)
			}
		}
	}
	SortChanges(list)
	return list
}

// compareChanges pages through a random time window, and checks that it yields every change once
// and in order.
func compareChanges(
	t *testing.T, r *rand.Rand, w *writer, m *model, threshold, now hlc.Timestamp,
) {
	t.Helper()
	after := threshold + hlc.Timestamp(r.Uint64N(uint64(now-threshold)+1))
	upto := after + hlc.Timestamp(r.Uint64N(uint64(now-after)+2))
	start, end := m.keys[r.IntN(len(m.keys))], []byte{0xff, 0xff, 0xff}
	want := m.changes(start, end, after, upto)
	var got []Change
	for at := after; at < upto; {
		page, reached, err := Changes(w.db, start, end, at, upto, 1+r.IntN(2000))
		if err != nil || reached <= at {
			t.Fatalf("changes after %d: reached %d, %v", at, reached, err)
		}
		for _, c := range page {
			if c.Timestamp <= at || c.Timestamp > reached {
				t.Fatalf("a page of (%d, %d] has version %d", at, reached, c.Timestamp)
			}
		}
		got, at = append(got, page...), reached
	}
	if len(got) != len(want) {
		t.Fatalf("%d changes after %d up to %d, want %d", len(got), after, upto, len(want))
	}
	for i := range got {
		g, x := got[i], want[i]
		if !bytes.Equal(g.Key, x.Key) || !bytes.Equal(g.Value, x.Value) ||
			g.Timestamp != x.Timestamp || g.Deleted != x.Deleted {
			t.Fatalf("change %d is %+v, want %+v", i, g, x)
		}
	}
}

func TestChangesOfABatchAreItsVersions(t *testing.T) {
	t.Parallel()
	db := openDB(t, 512)
	b := db.NewBatch()
	for i, v := range []Version{
		{Timestamp: 7, Value: []byte("x")}, {Timestamp: 5, Tombstone: true},
	} {
		if _, _, err := Put(b, []byte{'k', byte(i)}, v, Newest{}); err != nil {
			t.Fatal(err)
		}
	}
	if err := b.Delete(AppendKey(nil, []byte("k"), 3), pebble.NoSync); err != nil {
		t.Fatal(err)
	}
	got, err := AppendChanges(nil, b.Repr())
	if err != nil {
		t.Fatal(err)
	}
	want := []Change{
		{Key: []byte("k\x00"), Value: []byte("x"), Timestamp: 7},
		{Key: []byte("k\x01"), Timestamp: 5, Deleted: true},
	}
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %+v, want %+v", got, want)
	}
}

// A watcher that was briefly disconnected must not scan the whole range.
func TestChangesSkipBlocksWithoutNewVersions(t *testing.T) {
	t.Parallel()
	db := openIdleDB(t, 512)
	w := &writer{t: t, db: db}
	for i := range 2000 {
		w.put([]byte{'k', byte(i >> 8), byte(i)}, Version{Timestamp: hlc.Timestamp(i + 1)})
	}
	w.check(db.Flush())
	w.put([]byte("k\x03"), Version{Timestamp: 5000, Value: []byte("new")})
	before := db.Metrics().BlockCache
	list, _, err := Changes(db, []byte("k"), []byte("l"), 4000, 6000, 1<<20)
	after := db.Metrics().BlockCache
	if err != nil || len(list) != 1 || string(list[0].Value) != "new" {
		t.Fatalf("got %+v, %v", list, err)
	}
	if read := after.Hits + after.Misses - before.Hits - before.Misses; read > 10 {
		t.Fatalf("%d blocks were read for one change", read)
	}
}

// The changes at one timestamp, such as a large range deletion, may far exceed the limit. The work
// must stay linear in their size.
func TestALargeVersionIsReadInOnePass(t *testing.T) {
	t.Parallel()
	w := &writer{t: t, db: openDB(t, 4096)}
	const keys = 30_000
	b := w.db.NewBatch()
	for i := range keys {
		_, _, err := Put(b, fmt.Appendf(nil, "k%06d", i), Version{Timestamp: 5, Tombstone: true}, Newest{})
		w.check(err)
	}
	w.check(b.Commit(pebble.NoSync))
	read := func(limit int) time.Duration {
		began := time.Now()
		list, reached, err := Changes(w.db, []byte("a"), []byte("z"), 0, 9, limit)
		if err != nil || len(list) != keys || reached < 5 {
			t.Fatalf("%d changes up to %d, %v", len(list), reached, err)
		}
		return time.Since(began)
	}
	whole, page := time.Duration(0), time.Duration(0)
	for range 3 {
		whole, page = max(whole, read(1<<30)), max(page, read(1000))
	}
	if page > 30*whole {
		t.Errorf("one page took %v, the full scan %v", page, whole)
	}
}

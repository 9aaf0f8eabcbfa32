package mvcc

import (
	"bytes"
	"testing"

	"github.com/cockroachdb/pebble/v2"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// steppingReader counts the engine's entries that its iterators visit, including tombstones.
type steppingReader struct {
	*pebble.DB
	visited int
}

// NewIter implements Reader.
func (r *steppingReader) NewIter(o *pebble.IterOptions) (*pebble.Iterator, error) {
	counting := *o
	counting.SkipPoint = func([]byte) bool {
		r.visited++
		return false
	}
	return r.DB.NewIter(&counting)
}

// overwrite gives a key the versions from 1 to n.
func (w *writer) overwrite(key []byte, n int) {
	b, newest := w.db.NewBatch(), Newest{}
	for ts := range hlc.Timestamp(n) {
		d, now, err := Put(b, key, Version{Timestamp: ts + 1}, newest)
		w.check(err)
		w.total.Add(d)
		newest = now
	}
	w.check(b.Commit(pebble.NoSync))
}

// A page fills up with point deletions of a long key before a range tombstone is worthwhile.
func TestCollectingAHotKeyIsLinear(t *testing.T) {
	t.Parallel()
	for length, n := range map[int]int{10: 5 * maxGCVersions, 1000: 5000} {
		w := &writer{t: t, db: openIdleDB(t, 4096)}
		w.overwrite(bytes.Repeat([]byte{'k'}, length), n)
		r, logged := &steppingReader{DB: w.db}, 0
		for from := (GCCursor{Key: []byte{0}}); from.Key != nil; {
			b := w.db.NewBatch()
			d, resume, err := GCPage(r, b, from, nil, 0, hlc.Timestamp(n), 256<<10)
			w.check(err)
			logged, from = logged+int(b.Count()), resume
			w.check(b.Commit(pebble.NoSync))
			w.total.Add(d)
		}
		if w.agree(); w.total.Stats.Versions != 1 {
			t.Errorf("%d versions are left", w.total.Stats.Versions)
		}
		if r.visited > 2*n || length == 10 && logged > n/minRun {
			t.Errorf("%d versions of %d bytes took %d steps and %d deletions", n, length, r.visited, logged)
		}
	}
}

func TestAReverseScanDoesNotEnterTheKeyAfterItsPage(t *testing.T) {
	t.Parallel()
	const n = 500
	w := &writer{t: t, db: openIdleDB(t, 4096), minRun: minRun}
	w.overwrite([]byte("a"), n)
	w.overwrite([]byte("b"), 1)
	w.collect(nil, nil, 0, n, 1<<20)
	r := &steppingReader{DB: w.db}
	it, err := NewIterator(r, nil, nil)
	w.check(err)
	rows, resume, err := it.Scan(ScanOptions{Timestamp: n + 1, Limit: 1, Reverse: true})
	if w.check(err); len(rows) != 1 || string(resume) != "b" || r.visited > 3 {
		t.Errorf("got %v and the resume key %q after %d steps", rows, resume, r.visited)
	}
	w.check(it.Close())
}

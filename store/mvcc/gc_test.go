package mvcc

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"testing"

	"github.com/cockroachdb/pebble/v2"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

func TestGCResumesInTheMiddleOfAKey(t *testing.T) {
	t.Parallel()
	w := &writer{t: t, db: openDB(t, 256), minRun: minRun}
	for ts := hlc.Timestamp(1); ts <= 200; ts++ {
		w.put([]byte("hot"), Version{Timestamp: ts, Value: []byte("v"), Tombstone: ts == 200})
	}
	w.check(w.db.Flush())
	if pages := w.collect(nil, nil, 0, 200, 100); pages < 10 {
		t.Errorf("200 versions took %d pages", pages)
	}
	w.agree()
	if w.total != (Delta{}) {
		t.Errorf("want no remaining data, got %+v", w.total)
	}
}

// Writes wait for a GC page, so it must read a bounded amount.
func TestGCPageReadsABoundedAmount(t *testing.T) {
	t.Parallel()
	w := &writer{t: t, db: openDB(t, 256)}
	const keys, size = 30, 1 << 20
	for ts := hlc.Timestamp(1); ts <= 2; ts++ {
		for i := range keys {
			w.put(fmt.Appendf(nil, "k%02d", i), Version{Timestamp: ts, Value: make([]byte, size)})
		}
	}
	w.put([]byte("large"), Version{Timestamp: 1, Value: make([]byte, 2*maxGCRead)})
	w.put([]byte("large"), Version{Timestamp: 2, Value: make([]byte, 2*maxGCRead)})
	w.check(w.db.Flush())
	if pages := w.collect(nil, nil, 0, 5, 1<<20); pages < 2*keys*size/maxGCRead {
		t.Errorf("%d MB took %d pages", 2*keys, pages)
	}
	w.agree()
	if w.total.Stats.Versions != keys+1 {
		t.Errorf("remaining stats: %+v", w.total.Stats)
	}
}

func TestGarbageCollectionKeepsWhatAReaderAboveTheThresholdSees(t *testing.T) {
	t.Parallel()
	w := &writer{t: t, db: openDB(t, 256)}
	key := []byte("k")
	w.put(key, Version{Timestamp: 10, Value: []byte("ten")})
	w.put(key, Version{Timestamp: 20, Value: []byte("twenty")})
	w.put(key, Version{Timestamp: 30, Tombstone: true})
	w.put(key, Version{Timestamp: 40, Value: []byte("forty")})
	w.collect(nil, nil, 0, 25, 1<<20)
	it, err := NewIterator(w.db, nil, nil)
	w.check(err)
	v, found, err := it.Get(key, 26)
	w.check(err)
	if !found || string(v.Value) != "twenty" {
		t.Errorf("at 26: %+v %v", v, found)
	}
	w.check(it.Close())
	w.collect(nil, nil, 25, 35, 1<<20)
	w.agree()
	if s := w.total.Stats; s.Versions != 1 || s.GarbageBytes != 0 || s.Keys != 1 {
		t.Errorf("a tombstone below a newer value was kept: %+v", s)
	}
}

func TestGarbageCollectionSkipsBlocksWithoutGarbage(t *testing.T) {
	t.Parallel()
	w := &writer{t: t, db: openIdleDB(t, 512)}
	b, ts := w.db.NewBatch(), hlc.Timestamp(0)
	for i := range 20_000 {
		ts++
		d, _, err := Put(b, fmt.Appendf(nil, "key%06d", i), Version{Timestamp: ts,
			Value: make([]byte, 20)}, Newest{})
		w.check(err)
		w.total.Add(d)
	}
	w.check(b.Commit(pebble.NoSync))
	w.check(w.db.Flush())
	old := ts
	w.put([]byte("key000700"), Version{Timestamp: ts + 1, Value: []byte("new")})
	w.check(w.db.Flush())
	batch := w.db.NewBatch()
	before := w.db.Metrics().BlockCache.Hits + w.db.Metrics().BlockCache.Misses
	d, resume, err := GCPage(w.db, batch, GCCursor{}, nil, old, ts+1, 1<<20)
	w.check(err)
	after := w.db.Metrics().BlockCache.Hits + w.db.Metrics().BlockCache.Misses
	if resume.Key != nil || d.Stats.Versions != -1 {
		t.Errorf("collected %+v, resume %q", d.Stats, resume.Key)
	}
	if blocks := after - before; blocks > 100 {
		t.Errorf("%d blocks were read to find one version of 20,000", blocks)
	}
}

func TestAScanThroughTombstonesEndsItsPage(t *testing.T) {
	t.Parallel()
	db := openDB(t, 4096)
	b := db.NewBatch()
	const n = maxScanKeys + 10
	for i := range n {
		if _, _, err := Put(b, fmt.Appendf(nil, "k%06d", i), Version{Timestamp: 5,
			Tombstone: i < n-1}, Newest{}); err != nil {
			t.Fatal(err)
		}
	}
	if err := b.Commit(pebble.NoSync); err != nil {
		t.Fatal(err)
	}
	it, err := NewIterator(db, nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = it.Close() }()
	rows, resume, err := it.Scan(ScanOptions{Timestamp: 9})
	if err != nil || len(rows) != 0 || resume == nil {
		t.Fatalf("first page: %d rows, resume %q, %v", len(rows), resume, err)
	}
	rows, resume, err = it.Scan(ScanOptions{Timestamp: 9, Start: resume})
	if err != nil || len(rows) != 1 || resume != nil {
		t.Fatalf("second page: %d rows, resume %q, %v", len(rows), resume, err)
	}
}

// engineSteps returns how many keys the engine has stepped over for an iterator.
func engineSteps(it *Iterator) int {
	s := it.it.Stats()
	return s.ForwardStepCount[pebble.InternalIterCall] + s.ReverseStepCount[pebble.InternalIterCall]
}

// Collected keys stay in the engine as tombstones until compaction. A scan must not step over those
// past its end.
func TestScanSkipsDeletionsOutsideItsSpan(t *testing.T) {
	t.Parallel()
	w := &writer{t: t, db: openDB(t, 4096), minRun: minRun}
	b := w.db.NewBatch()
	const n = 5000
	for _, prefix := range []string{"a", "z"} {
		for i := range n {
			d, newest, err := Put(b, fmt.Appendf(nil, "%s%06d", prefix, i),
				Version{Timestamp: 5, Value: []byte("v")}, Newest{})
			w.check(err)
			w.total.Add(d)
			if i%100 == 50 {
				continue // keep the neighbors, so that each deletion is separate
			}
			d, _, err = Put(b, fmt.Appendf(nil, "%s%06d", prefix, i),
				Version{Timestamp: 6, Tombstone: true}, newest)
			w.check(err)
			w.total.Add(d)
		}
	}
	w.put([]byte("m1"), Version{Timestamp: 7, Value: []byte("v")})
	w.check(b.Commit(pebble.NoSync))
	w.collect(nil, nil, 0, 8, 1<<20)
	w.agree()
	for _, reverse := range []bool{false, true} {
		it, err := NewIterator(w.db, []byte("a"), []byte("zz"))
		w.check(err)
		for range 3 {
			rows, resume, err := it.Scan(ScanOptions{
				Start: []byte("m"), End: []byte("n"), Timestamp: 9, Reverse: reverse,
			})
			if err != nil || len(rows) != 1 || resume != nil {
				t.Fatalf("%d rows, resume %q, %v", len(rows), resume, err)
			}
		}
		if steps := engineSteps(it); steps > 100 {
			t.Errorf("reverse=%v: three scans of one key took %d steps", reverse, steps)
		}
		// The narrowed bounds apply only to the scan.
		if _, found, err := it.Get([]byte("z000050"), 9); !found || err != nil {
			t.Errorf("a key outside the scan: found %v, %v", found, err)
		}
		w.check(it.Close())
	}
}

// A drained queue must not need one deletion per item, since the deletions also go through the Raft
// log.
func TestEmptiedSpanNeedsFewDeletions(t *testing.T) {
	t.Parallel()
	w := &writer{t: t, db: openDB(t, 4096)}
	b := w.db.NewBatch()
	const n = 20_000
	for i := range n {
		key := fmt.Appendf(nil, "queue/%06d", i)
		d, newest, err := Put(b, key, Version{Timestamp: 5, Value: []byte("item")}, Newest{})
		w.check(err)
		w.total.Add(d)
		if i == n/2 {
			continue // an item that is still queued
		}
		d, _, err = Put(b, key, Version{Timestamp: 6, Tombstone: true}, newest)
		w.check(err)
		w.total.Add(d)
	}
	w.check(b.Commit(pebble.NoSync))
	deletions, start := 0, GCCursor{}
	for {
		b := w.db.NewBatch()
		d, resume, err := GCPage(w.db, b, start, nil, 0, 7, 256<<10)
		w.check(err)
		deletions += int(b.Count())
		w.check(b.Commit(pebble.NoSync))
		w.total.Add(d)
		if resume.Key == nil {
			break
		}
		start = resume
	}
	w.agree()
	if s := w.total.Stats; s.Versions != 1 || s.Keys != 1 {
		t.Errorf("one item should be left: %+v", s)
	}
	if deletions > 20 {
		t.Errorf("%d deletions for %d items", deletions, n)
	}
}

// Successive passes leave exactly the versions that a reader above the threshold may see, also
// after abandoned passes and with any size of page.
func TestGCPassesLeaveExactlyTheVisibleVersions(t *testing.T) {
	t.Parallel()
	for seed := range uint64(30) {
		rng, o := rand.New(rand.NewPCG(seed, 1)), dbOptions(256)
		o.MemTableSize = 1 << 20
		w := &writer{t: t, db: openWith(t, o), minRun: 1 + rng.IntN(6)}
		history, keys, tombstones := map[string][]Version{}, 2+rng.IntN(25), rng.IntN(70)
		var ts, old hlc.Timestamp
		upToNow := func(from hlc.Timestamp) hlc.Timestamp { return from + rng64(rng, ts-from+1) }
		for range 12 {
			for range rng.IntN(150) {
				ts++
				key := fmt.Sprint("k", rng.IntN(1+rng.IntN(keys)), "\x00"[:rng.IntN(2)])
				v := Version{Timestamp: ts, Tombstone: rng.IntN(100) < tombstones}
				w.put([]byte(key), v)
				history[key] = append(history[key], v)
			}
			if rng.IntN(2) == 0 {
				w.check(w.db.Flush())
			}
			threshold := upToNow(old)
			if rng.IntN(3) == 0 {
				b := w.db.NewBatch()
				d, _, err := gcPage(w.db, b, GCCursor{}, nil, old, threshold, 1+rng.IntN(300), w.minRun)
				w.check(errors.Join(err, b.Commit(pebble.NoSync)))
				w.total.Add(d)
				threshold = upToNow(threshold)
			}
			w.collect(nil, nil, old, threshold, 1+rng.IntN(2000))
			w.agree()
			if old = threshold; !maps.Equal(w.storedVersions(), visibleAbove(history, old)) {
				t.Fatalf("seed %d: stored %v, want %v", seed, w.storedVersions(), visibleAbove(history, old))
			}
		}
	}
}

func rng64(rng *rand.Rand, n hlc.Timestamp) hlc.Timestamp {
	return hlc.Timestamp(rng.Uint64N(uint64(n)))
}

// visibleAbove maps the timestamps of the versions that must survive a threshold to their keys.
func visibleAbove(history map[string][]Version, threshold hlc.Timestamp) map[hlc.Timestamp]string {
	visible := map[hlc.Timestamp]string{}
	for key, versions := range history {
		for i, v := range versions {
			anchor := i == len(versions)-1 || versions[i+1].Timestamp > threshold
			if v.Timestamp > threshold || anchor && !v.Tombstone {
				visible[v.Timestamp] = key
			}
		}
	}
	return visible
}

func (w *writer) storedVersions() map[hlc.Timestamp]string {
	it, err := w.db.NewIter(nil)
	w.check(err)
	stored := map[hlc.Timestamp]string{}
	for it.First(); it.Valid(); it.Next() {
		key, ts, _ := DecodeKey(it.Key())
		stored[ts] = string(key)
	}
	w.check(it.Close())
	return stored
}

package mvcc

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/store/mvcc/gaps"
)

// gapStore is an engine with the gaps of one replica.
type gapStore struct {
	*writer
	set   gaps.Set
	cache gaps.Cache
	now   hlc.Timestamp
}

func newGapStore(t *testing.T, minKeys int) *gapStore {
	s := &gapStore{writer: &writer{t: t, db: openDB(t, 512)}}
	s.cache.Keys, s.cache.MinKeys, s.cache.MaxBytes = WrittenKeys, minKeys, gaps.MaxBytes
	return s
}

func item(i int) []byte { return fmt.Appendf(nil, "q/%07d", i) }

// stage stages a version of each key, and returns the function that commits them.
func (s *gapStore) stage(deleted bool, keys ...[]byte) (commit func()) {
	b := s.db.NewBatch()
	s.now++
	for _, key := range keys {
		_, _, err := Put(b, key, Version{Timestamp: s.now, Tombstone: deleted}, Newest{})
		s.check(err)
	}
	s.set.Stage(&s.cache, bytes.Clone(b.Repr()))
	return func() {
		s.check(b.Commit(pebble.NoSync))
		s.set.Committed()
	}
}

func (s *gapStore) open(g *gaps.Reader) *Iterator {
	it, err := NewSkippingIterator(s.db, nil, nil, g)
	s.check(err)
	return it
}

// readAll describes what each kind of walk finds in a span.
func (s *gapStore) readAll(it *Iterator, o ScanOptions, kind int) (found []string) {
	add := func(key []byte, ts hlc.Timestamp) { found = append(found, fmt.Sprintf("%q@%d", key, ts)) }
	switch kind {
	case 0:
		rows, _, err := it.Scan(o)
		for _, row := range rows {
			add(row.Key, row.Version)
		}
		s.check(err)
	case 1:
		s.check(it.Visit(o.Start, o.End, o.Timestamp, func(key, _ []byte) bool {
			add(key, 0)
			return len(found) < o.Limit
		}))
	case 2:
		s.check(it.EachNewest(o.Start, o.End, o.Timestamp, func(key, _ []byte, n Newest) bool {
			if !n.Tombstone || n.Timestamp > o.Timestamp {
				add(key, n.Timestamp)
			}
			return len(found) < o.Limit
		}))
	default:
		e := ExportOptions{Start: o.Start, End: o.End, Timestamp: o.Timestamp, MaxBytes: 10 * o.Limit}
		if e.Versions = o.Reverse; e.Versions {
			e.After = o.Timestamp - min(o.Timestamp, 5)
		}
		var all []byte
		for e.Start != nil {
			p, err := it.Export(e)
			s.check(err)
			all, e.Start, e.StartVersion = append(all, p.Rows...), p.Resume, p.ResumeVersion
		}
		add(all, 0)
	}
	return found
}

// Iterators stay open across writes and each other's ends, and read at recent timestamps.
func TestWalksThatSkipGapsAgreeWithPlainOnes(t *testing.T) {
	t.Parallel()
	skipped := 0
	for seed := range uint64(20) {
		rng := rand.New(rand.NewPCG(seed, 2))
		s, keys := newGapStore(t, 1+rng.IntN(4)), 20+rng.IntN(60)
		s.cache.MaxBytes >>= 13 * rng.IntN(2)
		draw := func() []byte { return append(item(rng.IntN(keys)), "\x00"[:rng.IntN(4)/3]...) }
		var readers []func()
		commit := func() {}
		for range 1000 {
			switch n := rng.IntN(10); {
			case n < 4:
				commit()
				commit = s.stage(rng.IntN(10) > 0, draw())
			case n < 7 && s.now > 10:
				it, plain, ts := s.open(s.set.Open(&s.cache)), s.open(nil), s.now-rng64(rng, 10)
				readers = append(readers, func() {
					for range 3 {
						o := ScanOptions{
							Start: draw(), End: append(draw(), '0'), Timestamp: ts, Limit: 1 + rng.IntN(5),
							Reverse: rng.IntN(2) == 0,
						}
						if bytes.Compare(o.Start, o.End) >= 0 {
							o.Start, o.End = []byte("q"), []byte("r")
						}
						kind := rng.IntN(4)
						got, want := s.readAll(it, o, kind), s.readAll(plain, o, kind)
						if !slices.Equal(got, want) {
							t.Fatalf("seed %d, walk %d of %+v: got %v, want %v", seed, kind, o, got, want)
						}
					}
					s.check(it.Close())
					s.check(plain.Close())
				})
			case len(readers) > 0:
				i := rng.IntN(len(readers))
				readers[i]()
				readers = slices.Delete(readers, i, i+1)
			}
			skipped += int(min(s.cache.Bytes(), 1))
		}
		for _, read := range readers {
			read()
		}
		if s.set.Reset(&s.cache); s.cache.Bytes() != 0 {
			t.Errorf("%d bytes are left after a reset", s.cache.Bytes())
		}
	}
	if skipped == 0 {
		t.Error("there never was a gap")
	}
}

// head returns the first row at a timestamp, and how many deleted keys the scan stepped over.
func (s *gapStore) head(ts hlc.Timestamp, reverse bool) (key []byte, stepped int) {
	it := s.open(s.set.Open(&s.cache))
	rows, _, err := it.Scan(ScanOptions{
		Start: []byte("q/"), End: []byte("q0"), Timestamp: ts, Limit: 1, Reverse: reverse,
	})
	s.check(err)
	stepped = it.Deleted()
	s.check(it.Close())
	return rows[0].Key, stepped
}

// One consumer reads the present, and another lags behind it.
func TestAQueuesDeletedKeysArePaidForOnce(t *testing.T) {
	t.Parallel()
	const n, lag = 3000, 5
	for _, reverse := range []bool{false, true} {
		s := newGapStore(t, gaps.MinKeys)
		at := func(i int) []byte {
			if reverse {
				return item(n - i)
			}
			return item(i)
		}
		for i := range n + 1 {
			s.stage(false, at(i))()
		}
		var current, lagging int
		for i := range n {
			s.stage(true, at(i))()
			key, stepped := s.head(s.now, reverse)
			old, more := s.head(s.now-lag, reverse)
			if !bytes.Equal(key, at(i+1)) || !bytes.Equal(old, at(max(i+1-lag, 0))) {
				t.Fatalf("after %d deletions, the heads are %s and %s", i+1, key, old)
			}
			current, lagging = current+stepped, lagging+more
		}
		if current > n*gaps.MinKeys || lagging > 3*n*gaps.MinKeys {
			t.Errorf("each read steps over %d keys, or %d if it lags", current/n, lagging/n)
		}
		s.stage(false, at(n/2))()
		if key, _ := s.head(s.now, reverse); !bytes.Equal(key, at(n/2)) {
			t.Errorf("the head is %s, and not the late item", key)
		}
	}
}

// Locks with random names keep dividing the gap that holds the released ones.
func TestWritesWithinAGapDoNotFragmentIt(t *testing.T) {
	t.Parallel()
	s, rng := newGapStore(t, gaps.MinKeys), rand.New(rand.NewPCG(1, 2))
	s.stage(false, []byte("q/last"))()
	for i := range 2000 {
		key := item(rng.IntN(1e7))
		s.stage(false, key)()
		s.stage(true, key)()
		if _, stepped := s.head(s.now, false); stepped > gaps.MinKeys || s.cache.Bytes() > 8<<10 {
			t.Fatalf("after %d keys, a scan steps over %d, and the gaps take %d bytes", i, stepped, s.cache.Bytes())
		}
	}
}

func TestUnusedGapsExpire(t *testing.T) {
	t.Parallel()
	s := newGapStore(t, 2)
	s.stage(true, item(1), item(2))()
	s.stage(false, item(3))()
	for i, used := range []bool{true, true, false} {
		if used {
			s.head(s.now, false)
		}
		if s.cache.Expire(gaps.IdleTime * time.Duration(i+1)); (s.cache.Bytes() > 0) != used {
			t.Errorf("after period %d, the gaps take %d bytes", i, s.cache.Bytes())
		}
	}
}

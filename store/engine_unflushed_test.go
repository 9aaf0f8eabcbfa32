package store

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// rowOf returns user keys and keyspace rows in turn. The user keys are in the span of range 2.
func rowOf(i int) []byte {
	if i%2 == 0 {
		return fmt.Appendf(nil, "\x20c-%06d", i/2)
	}
	return fmt.Appendf(kv.KeyspaceHead("a"), "k%02d", i)
}

func newestIn(t *testing.T, r mvcc.Reader, key []byte) mvcc.Newest {
	t.Helper()
	it, err := mvcc.NewIterator(r, nil, nil)
	must(t, err)
	n, _, err := it.Newest(key)
	must(t, err)
	must(t, it.Close())
	return n
}

func (s *Store) putRow(t *testing.T, key []byte, ts hlc.Timestamp) {
	t.Helper()
	s.with(t, true, func(b *Batch) {
		_, _, err := mvcc.Put(b.Pebble(), key, mvcc.Version{Timestamp: ts}, mvcc.Newest{})
		must(t, err)
	})
}

// installRow replaces range 2 with a snapshot that has a single row.
func (s *Store) installRow(t *testing.T, key []byte, ts hlc.Timestamp) {
	t.Helper()
	from := mustOpen(t, testOptions(vfs.NewMem()))
	defer func() { must(t, from.Close()) }()
	fill(t, from, descriptor(2, "\x20c", "\x20d"), 0, "")
	from.putRow(t, key, ts)
	must(t, transfer(t, from, s, 2).Install(hardStateProto(4, 0, 50), 1, nil, nil))
}

// changeRow does one of the things that can change a row, or move it out of the memtables.
func (s *Store) changeRow(t *testing.T, random *rand.Rand, key []byte, ts hlc.Timestamp) {
	t.Helper()
	switch x := random.IntN(100); {
	case x < 50:
		s.putRow(t, key, ts)
	case x < 60:
		if n := newestIn(t, s.db, key); n.Found {
			s.with(t, true, func(b *Batch) {
				must(t, b.Pebble().Delete(mvcc.AppendKey(nil, key, n.Timestamp), nil))
			})
		}
	case x < 63:
		from := [][]byte{key, {kv.SystemPrefix}}[random.IntN(2)]
		s.with(t, true, func(b *Batch) {
			must(t, mvcc.DeleteSpan(b.Pebble(), from, append(key, 0)))
		})
	case x < 67:
		s.installRow(t, rowOf(2*random.IntN(5)), ts)
	case x < 77:
		must(t, s.db.Flush())
	default:
		must(t, s.DeleteObsoleteSegments())
	}
}

// firstMissedWrite changes rows at random, and describes the first write that a reader misses
// although HasAll returns true.
func firstMissedWrite(t *testing.T, snapshotInMemory int64) string {
	const rows = 30
	disk := vfs.NewCrashableMem()
	o := testOptions(disk)
	o.SnapshotInMemoryBytes = snapshotInMemory
	s := mustOpen(t, o)
	defer func() { must(t, s.Close()) }()
	random, skipped, missed := rand.New(rand.NewPCG(1, 2)), 0, ""
	for ts := hlc.Timestamp(1); ts < 500 && missed == ""; ts++ {
		if random.IntN(30) == 0 {
			disk = disk.CrashClone(vfs.CrashCloneCfg{})
			must(t, s.Close())
			o.FS, o.Create = disk, false
			s = mustOpen(t, o)
		}
		earlier := s.State().Tables()
		s.changeRow(t, random, rowOf(random.IntN(rows)), ts)
		for i := range rows {
			for _, tables := range []Tables{earlier, s.State().Tables()} {
				if !tables.HasAll(rowOf(i)) {
					continue
				}
				want := newestIn(t, s.db, rowOf(i))
				if got := newestIn(t, tables, rowOf(i)); got != want {
					missed = fmt.Sprintf("step %d, row %d: the tables have %+v, and the store %+v", ts, i, got, want)
				}
				if want.Found {
					skipped++
				}
			}
		}
	}
	if missed == "" && skipped < 1000 {
		t.Errorf("only %d reads of written rows could skip the memtables", skipped)
	}
	return missed
}

// A reader that skips the memtables misses nothing, whatever is written, deleted, installed,
// flushed or replayed.
func TestHasAllImpliesTheRowIsFlushed(t *testing.T) {
	t.Parallel()
	for mode, inMemory := range modes() {
		if missed := firstMissedWrite(t, inMemory); missed != "" {
			t.Errorf("snapshots as %s: %s", mode, missed)
		}
	}
}

// trustsLaterFlush reports whether HasAll vouches for an iterator that was opened before the row
// was flushed.
func trustsLaterFlush(t *testing.T) bool {
	s := openTest(t)
	s.putRow(t, rowOf(0), 1)
	tables := s.State().Tables()
	it, err := mvcc.NewIterator(tables, nil, nil)
	must(t, err)
	defer func() { must(t, it.Close()) }()
	must(t, s.Flush())
	must(t, s.DeleteObsoleteSegments())
	n, _, err := it.Newest(rowOf(0))
	must(t, err)
	return tables.HasAll(rowOf(0)) && !n.Found
}

func TestHasAllIgnoresFlushesAfterTheIteratorWasOpened(t *testing.T) {
	t.Parallel()
	if trustsLaterFlush(t) {
		t.Error("HasAll is true for a row that the iterator lacks")
	}
}

// One flush is enough, although commits continue and however long the row waited for it.
func TestRowSkipsTheMemtablesAfterOneFlush(t *testing.T) {
	t.Parallel()
	s := openTest(t)
	for i, waits := range []int{1, 2 * maxPendingEpochs} {
		s.putRow(t, rowOf(0), hlc.Timestamp(i+1))
		for range waits {
			must(t, s.DeleteObsoleteSegments())
		}
		if n := len(s.unflushed.pending); s.State().Tables().HasAll(rowOf(0)) || n > maxPendingEpochs {
			t.Fatalf("the unflushed row counts as flushed, or %d pending epochs are too many", n)
		}
		must(t, s.Flush())
		s.putRow(t, rowOf(2), hlc.Timestamp(i+1))
		must(t, s.DeleteObsoleteSegments())
		if tables := s.State().Tables(); !tables.HasAll(rowOf(0)) || tables.HasAll(rowOf(2)) {
			t.Errorf("after %d epochs and a flush, the filter is wrong about which row is flushed", waits)
		}
	}
	if s.State().Tables().HasAll([]byte{kv.SystemPrefix, 'k'}) {
		t.Error("the filter reports on keys that it does not track")
	}
}

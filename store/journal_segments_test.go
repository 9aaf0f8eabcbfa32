package store

import (
	"math"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// appendAll commits entries without any engine writes.
func appendAll(t tester, s *Store, g *GroupLog, es []*raftpb.Entry) {
	t.Helper()
	s.with(t, false, func(b *Batch) { must(t, g.Append(b, es)) })
}

// deleteAllObsolete flushes and deletes all obsolete segments.
func deleteAllObsolete(t tester, s *Store) {
	t.Helper()
	must(t, s.Flush())
	must(t, s.journal.log.Load().Rotate())
	must(t, s.DeleteObsoleteSegments())
}

// Concurrent commits use additional journal slots, which may then stay idle for a long time. A
// commit that only appends entries must not leave such a slot pinning a segment.
func TestACommitOfEntriesAloneHoldsNoSegment(t *testing.T) {
	t.Parallel()
	s := openTest(t)
	g := mustGroup(t, s, 1)
	s.journal.slots[0].mu.Lock()
	appendAll(t, s, g, entries(1, 3, 1))
	s.journal.slots[0].mu.Unlock()
	s.with(t, true, func(b *Batch) {
		must(t, g.SetHardState(b, hardStateProto(1, 0, 3)))
		must(t, g.Truncate(b, 3))
	})
	deleteAllObsolete(t, s)
	if log := s.journal.log.Load(); log.Oldest() != log.Newest() {
		t.Errorf("segments %d to %d remain although they have no live entries", log.Oldest(), log.Newest())
	}
}

func TestLongLogIsRewrittenCompletely(t *testing.T) {
	t.Parallel()
	mem := vfs.NewCrashableMem()
	o := testOptions(mem)
	s := mustOpen(t, o)
	g, other := mustGroup(t, s, 1), mustGroup(t, s, 2)
	var es []*raftpb.Entry
	for i := range uint64(9) {
		es = append(es, entry(i+1, 1, strings.Repeat("x", rewriteBytes/2)))
	}
	appendAll(t, s, g, es)
	appendAll(t, s, other, es)
	appendAll(t, s, other, es[:0])
	s.with(t, true, func(b *Batch) {
		must(t, g.SetHardState(b, hardStateProto(1, 0, 1)))
		must(t, other.SetHardState(b, hardStateProto(1, 0, 9)))
		must(t, other.Truncate(b, 9))
	})
	s.journal.setMinRewriteBytes(1)
	s.journal.tight.Store(true)
	deleteAllObsolete(t, s)
	if !g.HasOld() {
		t.Fatal("no entries are old")
	}
	newest := s.journal.log.Load().Newest()
	for left := true; left; {
		s.with(t, true, func(b *Batch) {
			var err error
			left, err = g.RewriteOld(b)
			must(t, err)
		})
	}
	deleteAllObsolete(t, s)
	if n := s.journal.log.Load().Oldest(); n < newest {
		t.Errorf("segment %d remains, and %d was the newest before", n, newest)
	}
	for range 2 {
		got, err := g.Entries(1, 10, math.MaxUint64)
		must(t, err)
		if len(got) != 9 || len(got[8].GetData()) != rewriteBytes/2 {
			t.Errorf("%d entries are left", len(got))
		}
		must(t, s.Close())
		s = mustOpen(t, o)
		g = mustGroup(t, s, 1)
	}
	must(t, s.Close())
}

// A group may be removed while a snapshot is being installed for it.
func TestReplacedLogStaysDeletedAfterReplicaRemoval(t *testing.T) {
	t.Parallel()
	for name, threshold := range modes() {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			from := openTest(t)
			fill(t, from, descriptor(2, "\x20c", "\x20d"), 30, "new")
			mem := vfs.NewCrashableMem()
			o := testOptions(mem)
			o.SnapshotInMemoryBytes = threshold
			s := oldReplica(t, o)
			must(t, installNew(transfer(t, from, s, 2)))
			s.with(t, true, func(b *Batch) {
				must(t, s.State().DestroyReplica(b, 2, []byte("\x20c"), []byte("\x20d")))
			})
			must(t, s.Flush())
			o.FS = mem.CrashClone(vfs.CrashCloneCfg{})
			must(t, s.Close())
			s = mustOpen(t, o)
			g, err := s.Log().Group(2)
			must(t, err)
			if last, _ := g.LastIndex(); last != 0 {
				t.Errorf("the log of the next replica ends at %d", last)
			}
			must(t, s.Close())
		})
	}
}

// A log that has lost an entry must not become an empty one when it is loaded again.
func TestALogWithAGapIsNeverLoaded(t *testing.T) {
	t.Parallel()
	s := openTest(t)
	s.logs.replayed = map[ids.RangeID]*replayedLog{
		7: {entries: []replayedEntry{{entryLoc{size: 9}, entryID{2, 1}}}},
	}
	s.with(t, true, func(b *Batch) {
		must(t, s.State().PutDescriptor(b, 7, 1, descriptor(7, "\x20a", "\x20b")))
		must(t, s.State().PutApplied(b, 7, &metapb.AppliedState{}))
		must(t, putRaftState(b, 7, hardState{term: 1}, entryID{}))
	})
	for i := range 3 {
		if _, err := s.Log().Group(7); err == nil {
			t.Errorf("load %d returned no error", i)
		}
	}
}

// The log of a halted replica must stay readable while its entries are rewritten, which keeps it
// from pinning the journal until an administrator intervenes.
func TestLogCanBeReadWhileItIsRewritten(t *testing.T) {
	t.Parallel()
	o := testOptions(vfs.NewMem())
	o.EntryCacheBytes = 1
	s := mustOpen(t, o)
	g := mustGroup(t, s, 1)
	appendAll(t, s, g, entries(1, 50, 1))
	s.with(t, true, func(b *Batch) { must(t, g.SetHardState(b, hardStateProto(1, 0, 1))) })
	var wg sync.WaitGroup
	var over atomic.Bool
	for range 2 {
		reader := mustGroup(t, s, 1)
		wg.Go(func() {
			for !over.Load() {
				es, err := reader.Entries(1, 51, math.MaxUint64)
				if err != nil || len(es) != 50 || es[49].GetIndex() != 50 {
					t.Errorf("%d entries, %v", len(es), err)
					return
				}
			}
		})
	}
	for range 300 {
		must(t, s.journal.log.Load().Rotate())
		s.journal.old.Store(s.journal.log.Load().Newest())
		s.with(t, true, func(b *Batch) {
			_, err := g.RewriteOld(b)
			must(t, err)
		})
		must(t, s.Flush())
		must(t, s.DeleteObsoleteSegments())
	}
	over.Store(true)
	wg.Wait()
	if log := s.journal.log.Load(); log.Newest()-log.Oldest() > 1 {
		t.Errorf("segments %d to %d are left", log.Oldest(), log.Newest())
	}
	must(t, s.Close())
}

func TestTheJournalCountsAsUsedDiskSpace(t *testing.T) {
	t.Parallel()
	s := openTest(t)
	before := s.Metrics().DiskBytes
	appendAll(t, s, mustGroup(t, s, 1), []*raftpb.Entry{entry(1, 1, strings.Repeat("x", 3<<20))})
	must(t, s.Sync())
	if n := s.Metrics().DiskBytes - before; n < 3<<20 {
		t.Errorf("3 MiB take %d bytes", n)
	}
}

// A replica whose log has lost an entry halts, possibly for a long time, while the others continue.
// Its log must not prevent journal segments from being deleted.
func TestALogThatCannotBeLoadedDoesNotHoldTheJournal(t *testing.T) {
	t.Parallel()
	mem := vfs.NewCrashableMem()
	o := testOptions(mem)
	s := mustOpen(t, o)
	s.with(t, true, func(b *Batch) {
		must(t, s.State().PutDescriptor(b, 7, 1, descriptor(7, "\x20a", "\x20b")))
		must(t, s.State().PutApplied(b, 7, &metapb.AppliedState{}))
		must(t, putRaftState(b, 7, hardState{term: 1}, entryID{}))
		for _, es := range [][]*raftpb.Entry{entries(1, 3, 1), entries(5, 9, 1)} {
			b.logs = append(b.logs, logChange{
				kind: logAppend, r: 7, g: &GroupLog{logIndex: &logIndex{}}, entries: es,
			})
		}
	})
	for range 3 {
		must(t, s.Close())
		s = mustOpen(t, o)
		if _, err := s.Log().Group(7); err == nil || !strings.Contains(err.Error(), "entry 4 is missing") {
			t.Fatalf("loading the log: got error %v", err)
		}
		newest := s.journal.log.Load().Newest()
		s.journal.setMinRewriteBytes(1)
		g := mustGroup(t, s, 1)
		last, _ := g.LastIndex()
		appendAll(t, s, g, []*raftpb.Entry{entry(last+1, 1, strings.Repeat("x", 10_000))})
		s.with(t, true, func(b *Batch) {
			must(t, g.SetHardState(b, hardStateProto(1, 0, last+1)))
			must(t, g.Truncate(b, ids.Index(last+1)))
		})
		for range 3 {
			deleteAllObsolete(t, s)
		}
		if n := s.journal.log.Load().Oldest(); n <= newest {
			t.Errorf("segment %d remains, and %d was the newest before", n, newest)
		}
	}
	must(t, s.Close())
}

// The same applies to a log that has no gaps but ends before its commit index.
func TestALogThatEndsTooEarlyDoesNotHoldTheJournal(t *testing.T) {
	t.Parallel()
	o := testOptions(vfs.NewCrashableMem())
	s := mustOpen(t, o)
	appendAll(t, s, mustGroup(t, s, 7), entries(1, 3, 1))
	s.with(t, true, func(b *Batch) {
		must(t, s.State().PutDescriptor(b, 7, 1, descriptor(7, "\x20a", "\x20b")))
		must(t, s.State().PutApplied(b, 7, &metapb.AppliedState{}))
		must(t, putRaftState(b, 7, hardState{term: 1, commit: 5}, entryID{}))
	})
	must(t, s.Close())
	s = mustOpen(t, o)
	s.journal.setMinRewriteBytes(1)
	newest := s.journal.log.Load().Newest()
	for range 3 {
		if _, err := s.Log().Group(7); err == nil || !strings.Contains(err.Error(), "commit index 5") {
			t.Errorf("loading the log: got error %v", err)
		}
		s.put(t, true, "other", strings.Repeat("x", 10_000))
		deleteAllObsolete(t, s)
	}
	if n := s.journal.log.Load().Oldest(); n < newest {
		t.Errorf("segment %d remains, and %d was the newest before", n, newest)
	}
	must(t, s.Close())
}

package store

import (
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func markOf(r ids.RangeID) dormant.Mark {
	d := &metapb.RangeDescriptor{
		RangeId: uint64(r), Start: []byte("\x20a"), End: []byte("\x20b"),
		Replicas: []*metapb.Replica{{NodeId: 1, ReplicaId: 1}},
	}
	return (&dormant.Contents{
		Header: dormant.Header{Term: 5, Index: 10}, Descriptor: d, Stats: &metapb.RangeStats{},
	}).Encode()
}

// preloadAll returns what Preload finds.
func preloadAll(s *Store) (all []Stored, err error) {
	err = s.Preload(func(st Stored) error {
		all = append(all, st)
		return nil
	})
	return all, err
}

func TestPreloadReturnsAMarkUnlessItsReplicaNeedsLoading(t *testing.T) {
	t.Parallel()
	const r, self = 7, 3 // see putReplica
	for name, c := range map[string]struct {
		stage   func(s *Store, b *Batch) error
		dormant bool
	}{
		"only a mark": {func(*Store, *Batch) error { return nil }, true},
		"tombstone of an earlier replica": {func(s *Store, b *Batch) error {
			return s.Log().PutTombstone(b, r, self)
		}, true},
		"its own tombstone": {func(s *Store, b *Batch) error {
			return s.Log().PutTombstone(b, r, self+1)
		}, false},
		"divergence": {func(s *Store, b *Batch) error {
			return s.State().PutDivergence(b, r, &metapb.Contest{RangeId: r})
		}, false},
		"deleted mark": {func(s *Store, b *Batch) error { return s.State().PutMark(b, r, "") }, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := openTest(t)
			s.with(t, false, func(b *Batch) {
				putReplica(t, s, b, r)
				putReplica(t, s, b, r+1)
				must(t, s.State().PutMark(b, r, string(markOf(r))))
				must(t, c.stage(s, b))
			})
			all, err := preloadAll(s)
			must(t, err)
			if len(all) != 2 || all[1].Mark != "" || all[1].Replica == nil {
				t.Fatalf("Preload found %+v", all)
			}
			if got := all[0]; (got.Mark == markOf(r)) != c.dormant || (got.Replica == nil) != c.dormant {
				t.Errorf("Preload found %+v", got)
			}
		})
	}
}

func TestPreloadRefusesADamagedMark(t *testing.T) {
	t.Parallel()
	for want, mark := range map[string]dormant.Mark{
		"is damaged": markOf(7)[:12], "belongs to r8": markOf(8),
	} {
		s := openTest(t)
		s.with(t, false, func(b *Batch) {
			putReplica(t, s, b, 7)
			must(t, s.State().PutMark(b, 7, string(mark)))
		})
		if _, err := preloadAll(s); err == nil || !strings.Contains(err.Error(), want) ||
			!strings.Contains(err.Error(), "r7") {
			t.Errorf("got %v, want an error about r7 with %q", err, want)
		}
	}
}

// No group loads a dormant replica's log, so nothing else would notice that its replayed entries
// are truncated.
func TestPreloadFreesTheReplayedEntriesOfADormantReplica(t *testing.T) {
	t.Parallel()
	o := testOptions(vfs.NewCrashableMem())
	s := mustOpen(t, o)
	s.with(t, false, func(b *Batch) { putReplica(t, s, b, 7) })
	g := mustGroup(t, s, 7)
	appendAll(t, s, g, entries(11, 20, 5))
	s.with(t, true, func(b *Batch) {
		must(t, g.SetHardState(b, hardStateProto(5, 0, 20)))
		must(t, g.Truncate(b, 20))
		must(t, s.State().PutMark(b, 7, string(markOf(7))))
	})
	must(t, s.Close())

	s = mustOpen(t, o)
	defer func() { must(t, s.Close()) }()
	if s.logs.replayed[7] == nil {
		t.Fatal("the journal's replay found no entries")
	}
	_, err := preloadAll(s)
	must(t, err)
	if len(s.logs.replayed)+len(s.logs.indexes) != 0 {
		t.Errorf("%d replayed logs and %d indexes remain", len(s.logs.replayed), len(s.logs.indexes))
	}
	deleteAllObsolete(t, s)
	if log := s.journal.log.Load(); log.Oldest() != log.Newest() {
		t.Errorf("segments %d to %d remain although they have no live entries", log.Oldest(), log.Newest())
	}
	if last, _ := mustGroup(t, s, 7).LastIndex(); last != 20 {
		t.Errorf("the log ends at %d, want 20", last)
	}
}

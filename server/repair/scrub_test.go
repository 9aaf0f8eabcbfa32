package repair

import (
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/proto/repairpb"
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

func commit(t *testing.T, st *store.Store, stage func(*store.Batch) error) {
	t.Helper()
	b := st.NewBatch()
	defer b.Close()
	must(t, stage(b))
	must(t, st.CommitNoSync(b))
}

// storeWithTables returns a disk with a table of metadata and one table for each of the user keys
// a, b and c. The last is damaged. Key c is in a range that n2 shares, and n3 does not.
func storeWithTables(t *testing.T) (fs vfs.FS, damaged string) {
	fs = vfs.NewMem()
	st, err := store.Open(store.Options{Dir: "data", FS: fs, Create: true, Simulated: true})
	must(t, err)
	for id, sp := range [][2]string{{" ", " c"}, {" c", "!"}} {
		d := &metapb.RangeDescriptor{
			RangeId: uint64(id + 1), Start: []byte(sp[0]), End: []byte(sp[1]),
			Replicas: []*metapb.Replica{{NodeId: 1, ReplicaId: 1}, {NodeId: uint64(3 - id), ReplicaId: 2}},
		}
		commit(t, st, func(b *store.Batch) error {
			return st.State().PutDescriptor(b, ids.RangeID(id+1), 1, d)
		})
	}
	must(t, st.Flush())
	// Bypass the journal, whose sequence numbers would be in every table.
	for _, key := range []string{" a", " b", " c"} {
		must(t, st.State().DB().Set(mvcc.AppendKey(nil, []byte(key), 1), []byte{0}, pebble.NoSync))
		must(t, st.Flush())
	}
	tables, err := st.TableFiles()
	must(t, err)
	must(t, st.Close())
	damaged = fmt.Sprintf("data/engine/%06d.sst", tables[len(tables)-1].Number)
	f, err := fs.OpenReadWrite(damaged, vfs.WriteCategoryUnspecified)
	must(t, err)
	_, err = f.WriteAt([]byte("damage"), 0)
	must(t, err)
	must(t, f.Close())
	return fs, damaged
}

func reopen(t *testing.T, fs vfs.FS) *store.Store {
	st, err := store.Open(store.Options{
		Dir: "data", FS: fs, Simulated: true, Logger: slog.New(slog.DiscardHandler),
	})
	must(t, err)
	return st
}

const period = 30 * 24 * time.Hour

func newScrubber(t *testing.T, st *store.Store) *Scrubber {
	s := &Scrubber{Store: st, Period: period, Logger: slog.New(slog.DiscardHandler)}
	s.Save = func(data []byte) error {
		commit(t, st, func(b *store.Batch) error { return st.State().PutLocal(b, ScrubRecord, data) })
		return nil
	}
	return s
}

func TestTheFirstScrubWaitsAndRestartsDoNotPostponeIt(t *testing.T) {
	t.Parallel()
	fs, _ := storeWithTables(t)
	dueAfterStart := func(now time.Time) time.Duration {
		st := reopen(t, fs)
		defer st.Close()
		s := newScrubber(t, st)
		return s.due(s.resume(now), now)
	}
	began := time.Date(2027, 1, 1, 0, 0, 0, 0, time.UTC)
	first, second := dueAfterStart(began), dueAfterStart(began.Add(time.Hour))
	if first < 12*time.Hour || first > 24*time.Hour || second != first-time.Hour {
		t.Errorf("the first pass is due in %v, and an hour later in %v", first, second)
	}
}

// The node restarts after every step, and the pass still reaches the last table within the period.
func TestTheScrubSpreadsAPassOverItsPeriodAcrossRestarts(t *testing.T) {
	t.Parallel()
	fs, damaged := storeWithTables(t)
	began := time.Date(2027, 1, 1, 0, 0, 0, 0, time.UTC)
	now := began
	const steps = 5 // the logs and four tables
	for step := 1; step <= steps; step++ {
		st := reopen(t, fs)
		s := newScrubber(t, st)
		state := s.step(s.resume(now), now)
		now = now.Add(s.due(state, now))
		faults := st.Faults()
		if found := len(faults) == 1 && strings.Contains(faults[0].Cause, damaged); found != (step == steps) {
			t.Errorf("step %d: faults %v", step, faults)
		}
		must(t, st.Close())
	}
	if took := now.Sub(began); (took - period).Abs() > time.Second {
		t.Errorf("a pass takes %v", took)
	}
}

func TestTheVerifierReadsTheDataThatADamagedNodeShares(t *testing.T) {
	t.Parallel()
	fs, _ := storeWithTables(t)
	st := reopen(t, fs)
	defer st.Close()
	v := NewVerifier(st, slog.New(slog.DiscardHandler))
	for _, c := range []struct {
		damaged ids.NodeID
		want    repairpb.StoreState
	}{{3, repairpb.StoreState_STORE_STATE_INTACT}, {2, repairpb.StoreState_STORE_STATE_DAMAGED}} {
		if got := v.State(c.damaged, true); got != repairpb.StoreState_STORE_STATE_VERIFYING {
			t.Errorf("for %v, before the check: %v", c.damaged, got)
		}
		v.check(t.Context(), c.damaged)
		if got := v.State(c.damaged, true); got != c.want {
			t.Errorf("for %v: got %v, want %v", c.damaged, got, c.want)
		}
	}
	if got := v.State(3, false); got != repairpb.StoreState_STORE_STATE_DAMAGED {
		t.Errorf("an earlier result outlasts a fault: %v", got)
	}
}

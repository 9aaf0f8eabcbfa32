package history

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/backup/target/targettest"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

// nextDay logs a day's writes and takes a verified base backup.
func (w *world) nextDay() format.Object {
	w.t.Helper()
	w.pass(day + time.Minute)
	w.log(8)
	return w.verifiedBase()
}

func (w *world) prune(r Retention) Pruned {
	w.t.Helper()
	return must(Prune(w.t.Context(), w.b, r))(w.t)
}

// checkKept checks that the backup is intact, and restores both ends of each interval.
func (w *world) checkKept() []Interval {
	w.t.Helper()
	r := w.verify()
	if r.ProblemCount > 0 {
		w.t.Fatalf("verify reports %v", r.Problems)
	}
	intervals := r.Catalog.Intervals()
	for _, in := range intervals {
		w.checkRestore(in.From)
		w.checkRestore(in.To)
	}
	return intervals
}

func TestRetention(t *testing.T) {
	t.Parallel()
	w, policy := newWorld(t, 1), Retention{Keep: 3 * day, Weekly: 2}
	bases := []format.Object{w.verifiedBase()}
	for len(bases) < 27 {
		bases = append(bases, w.nextDay())
		w.prune(policy)
	}
	// Days 14 and 21 are Mondays, and day 23 is the last base backup from three days ago.
	in := w.checkKept()
	if len(in) != 3 || in[0].From != bases[14].To || in[0].To != in[0].From ||
		in[1].From != bases[21].To || in[2].From != bases[23].To || in[2].To != w.checkpoint {
		t.Fatalf("the intervals are %+v", in)
	}
	for _, at := range []format.Object{bases[7], bases[22]} {
		if _, err := w.open(at.To); !errors.Is(err, ErrNotCovered) {
			t.Errorf("an expired moment: %v", err)
		}
	}
	w.pass(2 * day)
	w.log(0)
	w.prune(policy)
	c, r := must(Load(t.Context(), w.b))(t).Timelines[0], w.verify()
	unneeded := slices.ContainsFunc(c.Logs, func(o format.Object) bool { return !c.needs(o) })
	if len(c.Bases) != 6 || unneeded || r.Unreferenced > 0 || r.ProblemCount > 0 {
		t.Errorf("%d base backups are left, unneeded log files: %v, %+v", len(c.Bases), unneeded, r)
	}
}

func TestPruneWaitsForAVerifiedBase(t *testing.T) {
	t.Parallel()
	w, policy := newWorld(t, 1), Retention{Keep: day}
	first := w.verifiedBase()
	w.nextDay()
	for i := range 4 { // the agent goes on, but verifies nothing
		if w.pass(30 * day); i == 2 {
			w.newTimeline()
		}
		w.base()
		if p := w.prune(policy); p != (Pruned{}) {
			t.Fatalf("pruned %+v", p)
		}
	}
	w.checkRestore(first.To)

	anchor := w.nextDay()
	for _, lost := range []format.Object{anchor, w.parts[0][0].Object} {
		f := w.fork()
		f.remove(lost)
		if p, err := Prune(t.Context(), f.b, policy); !errors.Is(err, format.ErrDamaged) || p != (Pruned{}) {
			t.Errorf("without %v, pruned %+v: %v", lost.Name, p, err)
		}
	}
	if p := w.prune(policy); p.Expired == 0 {
		t.Errorf("with a verified base backup, pruned %+v", p)
	}
}

func TestGraceProtectsWorkInProgress(t *testing.T) {
	t.Parallel()
	w, ctx, policy := newWorld(t, 1), t.Context(), Retention{Keep: time.Hour}
	first := w.verifiedBase()
	orphan := func() format.Object {
		it := rows.FromSlice(w.state(format.AllKeys(), w.now))
		return must(w.b.WriteParts(ctx, w.timeline, format.AllKeys(), w.now, it))(t)[0].Object
	}
	abandoned := orphan()
	w.nextDay()
	w.nextDay()
	uploading := orphan() // by an agent that has not noticed its successor
	w.verifiedBase()
	restoring := must(w.open(first.To))(t)
	if p := w.prune(policy); p.Expired != 1 {
		t.Fatalf("pruned %+v", p)
	}
	w.pass(day - time.Minute)
	w.log(1)
	w.prune(policy)
	w.checkState(restoring)
	must(w.b.Fetch(ctx, uploading))(t)

	w.pass(2 * time.Minute)
	w.log(1)
	w.prune(policy)
	for _, o := range []format.Object{abandoned, first} {
		if _, err := w.b.Fetch(ctx, o); !errors.Is(err, format.ErrDamaged) {
			t.Errorf("%v after the grace period: %v", o.Name, err)
		}
	}
	check(t, restoring.Close())
}

func TestGraceProtectsTheLogOfAWeeklyBase(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1)
	w.verifiedBase()
	w.log(3)
	found := must(Find(t.Context(), w.b, w.log(3).To))(t)
	w.nextDay()
	w.nextDay()
	if p := w.prune(Retention{Keep: time.Hour, Weekly: 1}); p.Trimmed != 1 {
		t.Fatalf("pruned %+v", p)
	}
	st := must(found.Open(t.Context(), Options{}))(t)
	w.checkState(st)
	check(t, st.Close())
}

func TestAnUnverifiedBaseSupersedesNothing(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1)
	w.verifiedBase()
	w.pass(day)
	w.base()
	w.nextDay()
	if p := w.prune(Retention{Keep: time.Hour}); p.Expired > 0 {
		t.Errorf("pruned %+v", p)
	}
}

func TestPruneKeepsThePartsOfAnUnreadableManifest(t *testing.T) {
	t.Parallel()
	w, ctx := newWorld(t, 1), t.Context()
	first := w.verifiedBase()
	w.nextDay()
	w.nextDay()
	saved := must(w.store.Get(ctx, first.String(), first.Size))(t)
	w.remove(first)
	w.prune(Retention{Keep: 7 * day})
	check(t, w.store.Put(ctx, first.String(), saved))
	w.checkRestore(first.To)
}

func TestCrashAtEachStepOfPruning(t *testing.T) {
	t.Parallel()
	w, policy := newWorld(t, 1), Retention{Keep: day, Weekly: 1}
	w.verifiedBase()
	w.nextDay()
	w.pass(6 * day)
	w.newTimeline()
	for range 4 {
		w.nextDay()
	}
	w.prune(policy) // marks what the next call deletes
	w.nextDay()
	promised := w.nextDay().To

	complete := w.fork()
	if p := complete.prune(policy); p.Expired == 0 || p.Objects < 15 {
		t.Fatalf("the test needs more to prune than %+v", p)
	}
	want, kept := targettest.Names(t, complete.store, "", ""), complete.checkKept()
	for crash := 0; ; crash++ {
		f, steps := w.fork(), 0
		f.store.SetFaults(func(op target.Op, _ string) target.Fault {
			if op == target.OpPut || op == target.OpDelete {
				steps++
			}
			if steps > crash {
				return target.LoseRequest
			}
			return target.NoFault
		})
		if _, err := Prune(t.Context(), f.b, policy); err == nil {
			return
		}
		f.store.SetFaults(nil)
		f.checkKept()
		for _, in := range kept {
			f.checkRestore(in.From)
		}
		f.checkRestore(before(promised, policy.Keep))
		f.prune(policy)
		if got := targettest.Names(t, f.store, "", ""); !slices.Equal(got, want) {
			t.Fatalf("after a crash at step %d, %d objects are left, want %d", crash, len(got), len(want))
		}
	}
}

package history

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

// busyWorld has three base backups, and log files of both kinds that overlap at random.
func busyWorld(t *testing.T, seed uint64) (w *world, first format.Object) {
	t.Helper()
	w = newWorld(t, seed)
	first = w.base()
	for i := range 8 {
		w.log(w.random.IntN(12))
		if from := w.now - hlc.Timestamp(1+w.random.IntN(6)); i%2 == 0 {
			w.writeLog(from, from+1+hlc.Timestamp(w.random.IntN(int(w.now-from))))
		}
		if i%3 == 2 {
			w.base()
		}
	}
	return w, first
}

func TestEveryMomentEqualsTheModel(t *testing.T) {
	t.Parallel()
	for seed := range uint64(4) {
		w, first := busyWorld(t, seed)
		if in := w.intervals(); len(in) != 1 || in[0].From != first.To || in[0].To != w.checkpoint {
			t.Fatalf("the intervals are %+v", in)
		}
		for at := first.To; at <= w.checkpoint; at++ {
			w.checkRestore(at)
			w.checkRestore(at, span(" f", " h"), span(" b", " c"), span(" g", " k"))
		}
		for _, at := range []hlc.Timestamp{first.To - 1, w.checkpoint + 1} {
			if _, err := w.open(at); !errors.Is(err, ErrNotCovered) {
				t.Errorf("a moment outside the interval: %v", err)
			}
		}
		if r := w.verify(); r.ProblemCount > 0 || r.Compared != 2 || r.Unreferenced > 0 {
			t.Errorf("the report is %+v", r)
		}
	}
}

func TestVersionsAndChangesEqualTheModel(t *testing.T) {
	t.Parallel()
	w, first := busyWorld(t, 1)
	ctx := t.Context()
	c, parts := must(Load(ctx, w.b))(t), must(w.b.ReadManifest(ctx, first))(t)
	for _, key := range []string{"\x10idle", " a", " b", " c", " none"} {
		s := format.KeySpan([]byte(key))
		part := parts[slices.IndexFunc(parts, func(p format.Part) bool { return p.Span.Overlaps(s) })]
		base := w.state(s, part.Timestamp)
		for _, since := range []hlc.Timestamp{0, first.To + 20} {
			want := w.changes(s, max(first.From, max(since, 1)-1), w.now)
			if since == 0 && base != nil && base[0].Timestamp <= first.From {
				want = append(want, base[0])
			}
			var got []rows.Row
			for row, err := range c.Versions(ctx, w.b, s.Start, since) {
				got = append(got, must(row.Clone(), err)(t))
			}
			if !reflect.DeepEqual(got, want) {
				t.Errorf("%q since %d:\n got %v\nwant %v", key, since, got, want)
			}
		}
	}
	s, part := must(Find(ctx, w.b, Latest))(t), span(" c", " h")
	got := must(rows.Collect(must(s.Changes(ctx, first.To, Options{Spans: []format.Span{part}}))(t)))(t)
	if want := w.changes(part, first.To, w.now); !reflect.DeepEqual(got, want) {
		t.Errorf("the changes:\n got %v\nwant %v", got, want)
	}
	if _, err := s.Changes(ctx, 1, Options{}); !errors.Is(err, ErrNotCovered) {
		t.Errorf("changes from before the log: %v", err)
	}
}

func TestHoleIsRefusedUntilTheNextBase(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1)
	w.base()
	lost, after := w.log(2), w.log(2)
	w.remove(lost)
	w.checkRestore(lost.From)
	for _, at := range []hlc.Timestamp{lost.From + 1, after.To, Latest} {
		if _, err := w.open(at); !errors.Is(err, format.ErrDamaged) {
			t.Errorf("at %d: %v", at, err)
		}
	}
	next := w.base()
	w.checkRestore(Latest)
	if in := w.intervals(); len(in) != 2 || in[0].To != lost.From || in[1].From != next.To {
		t.Errorf("the intervals are %+v", in)
	}
}

func TestTimelines(t *testing.T) {
	t.Parallel()
	w, ctx := newWorld(t, 1), t.Context()
	w.log(1)
	if _, err := w.open(Latest); !errors.Is(err, ErrNotCovered) {
		t.Errorf("without a base backup: %v", err)
	}
	w.base()
	end := w.log(3).To
	w.write(5) // lost in the gap
	w.newTimeline()
	w.log(1)
	if s := must(Find(ctx, w.b, Latest))(t); s.At != end || s.Checkpoint != w.checkpoint {
		t.Errorf("before the new timeline has a base backup, the latest is %+v", s)
	}
	base := w.verifiedBase()
	w.checkRestore(end)
	w.checkRestore(Latest)
	_, err := w.open(end + 1)
	for _, want := range []any{"gap", end, base.To} {
		if !errors.Is(err, ErrNotCovered) || !strings.Contains(err.Error(), fmt.Sprint(want)) {
			t.Errorf("the error lacks %v: %v", want, err)
		}
	}
	w.remove(base)
	if _, err := w.open(Latest); !errors.Is(err, format.ErrDamaged) {
		t.Errorf("the latest moment fell back to the old timeline: %v", err)
	}
}

// skipping is a target whose first listing of an object omits it, as a directory's may.
type skipping struct {
	target.Target
	name string
}

func (s *skipping) List(ctx context.Context, prefix, after string) iter.Seq2[target.Entry, error] {
	return func(yield func(target.Entry, error) bool) {
		for e, err := range s.Target.List(ctx, prefix, after) {
			if e.Name == s.name {
				s.name = ""
			} else if !yield(e, err) {
				return
			}
		}
	}
}

func TestListingDuringWritesShowsNoHole(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1)
	w.base()
	store := &skipping{w.store, w.log(2).String()}
	w.log(2)
	w.b = must(format.Open(t.Context(), store, nil))(t)
	w.checkRestore(Latest)
	if store.name != "" {
		t.Error("the log file was not skipped")
	}
}

func TestFindListsOnlyTheLogThatItNeeds(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1)
	for range 50 {
		w.log(0)
	}
	w.base()
	store := &skipping{w.store, must(w.b.Logs(t.Context(), w.timeline, 0))(t)[25].String()}
	must(Find(t.Context(), must(format.Open(t.Context(), store, nil))(t), Latest))(t)
	if store.name == "" {
		t.Error("a log file from before the base backup was listed")
	}
}

func TestFailedReadIsNeverAShorterState(t *testing.T) {
	t.Parallel()
	w, _ := busyWorld(t, 1)
	for failing := 1; ; failing++ {
		calls := 0
		w.store.SetFaults(func(target.Op, string) target.Fault {
			if calls++; calls == failing {
				return target.LoseResponse
			}
			return target.NoFault
		})
		st, err := w.open(Latest)
		if err == nil {
			_, err = rows.Collect(st.Rows(t.Context(), format.AllKeys()))
			check(t, st.Close())
		}
		if calls < failing {
			return
		}
		// The listing of timelines stops at its first entry, before the injected error.
		if failing > 1 && !errors.Is(err, target.ErrInjected) || errors.Is(err, format.ErrDamaged) {
			t.Fatalf("call %d failed, and the restore returned: %v", failing, err)
		}
	}
}

func TestExportOfADamagedStore(t *testing.T) {
	t.Parallel()
	w, ctx := newWorld(t, 1), t.Context()
	good, bad := span("\x10", " e"), span(" e", "!")
	parts := must(w.b.WriteParts(ctx, w.timeline, good, w.now, rows.FromSlice(w.state(good, w.now))))(t)
	must(w.b.WriteBase(ctx, w.timeline,
		append(parts, format.Part{Span: bad, Timestamp: w.now, Missing: true})))(t)
	w.checkRestore(Latest, good)
	if _, err := w.open(Latest); !errors.Is(err, ErrIncomplete) {
		t.Errorf("all keys: %v", err)
	}
	st := must(must(Find(ctx, w.b, Latest))(t).Open(ctx, Options{AllowMissing: true}))(t)
	w.checkState(st, good)
	check(t, st.Close())

	st = must(w.open(Latest, good))(t)
	if _, err := rows.Collect(st.Rows(ctx, format.AllKeys())); err == nil {
		t.Error("a span that was not opened is readable")
	}
	check(t, st.Close())
}

func TestSplitKeysDivideTheLog(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1)
	w.base()
	w.b, w.now = w.b.WithPartBytes(format.MaxPartBytes), w.now+1
	value := make([]byte, logExtentBytes/4)
	for i := range 16 {
		w.versions = append(w.versions,
			rows.Row{Key: fmt.Appendf(nil, " z%02d", i), Value: value, Timestamp: w.now})
	}
	w.pass(time.Second)
	w.log(0)
	st := must(w.open(Latest, span(" z", "!")))(t)
	defer func() { check(t, st.Close()) }()
	got := st.SplitKeys(span(" z", "!"), logExtentBytes*3/2)
	if want := bytes.Split([]byte(" z04, z08, z12"), []byte(",")); !slices.EqualFunc(got, want, bytes.Equal) {
		t.Errorf("the split keys are %q", got)
	}
}

package history

import (
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

const day = 24 * time.Hour

func must[T any](value T, err error) func(testing.TB) T {
	return func(t testing.TB) T {
		t.Helper()
		check(t, err)
		return value
	}
}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// world is a model of a cluster, and an agent that backs it up.
type world struct {
	t        *testing.T
	random   *rand.Rand
	store    *target.Memory
	b        *format.Backup
	versions []rows.Row // every write, oldest first

	now, checkpoint hlc.Timestamp
	timeline        format.Timeline
	parts           [][]format.Part // of the last base backup, by span
}

func newWorld(t *testing.T, seed uint64) *world {
	t.Helper()
	w := &world{t: t, random: rand.New(rand.NewPCG(seed, 0)), store: target.NewMemory()}
	w.b = must(format.Init(t.Context(), w.store, format.Config{Cluster: 7}))(t).WithPartBytes(100)
	w.now = hlc.New(time.Date(2027, 1, 4, 12, 0, 0, 0, time.UTC).UnixMilli(), 0) // a Monday
	w.write(10)
	w.newTimeline()
	return w
}

// fork returns the same world with a copy of the target.
func (w *world) fork() *world {
	f := *w
	f.store, f.versions = w.store.Clone(), slices.Clone(w.versions)
	f.b = must(format.Open(w.t.Context(), f.store, nil))(w.t).WithPartBytes(100)
	return &f
}

func (w *world) newTimeline() {
	w.now++
	w.timeline, w.checkpoint, w.parts = format.Timeline(w.now), w.now, nil
}

func (w *world) pass(d time.Duration) { w.now = hlc.New(w.now.Wall()+d.Milliseconds(), 0) }

func span(start, end string) format.Span { return format.Span{Start: []byte(start), End: []byte(end)} }

// spans returns the spans of a base backup. Nothing writes to the first after it has been filled.
func spans() []format.Span {
	return []format.Span{span("\x10", " a"), span(" a", " e"), span(" e", " m"), span(" m", "!")}
}

func (w *world) write(n int) {
	for range n {
		w.now++
		r := rows.Row{Key: []byte{' ', byte('a' + w.random.IntN(12))}, Timestamp: w.now}
		if len(w.versions) == 0 {
			r.Key = []byte("\x10idle")
		}
		if r.Deleted = len(w.versions) > 0 && w.random.IntN(4) == 0; !r.Deleted {
			r.Value = fmt.Append(nil, len(w.versions))
		}
		w.versions = append(w.versions, r)
	}
}

// changes returns the sorted versions of a span in (after, upto].
func (w *world) changes(s format.Span, after, upto hlc.Timestamp) (list []rows.Row) {
	for _, r := range w.versions {
		if s.Contains(r.Key) && r.Timestamp > after && r.Timestamp <= upto {
			list = append(list, r)
		}
	}
	slices.SortFunc(list, rows.Compare)
	return list
}

func (w *world) state(s format.Span, at hlc.Timestamp) (list []rows.Row) {
	seen := map[string]bool{}
	for _, r := range w.changes(s, 0, at) {
		if !seen[string(r.Key)] && !r.Deleted {
			list = append(list, r)
		}
		seen[string(r.Key)] = true
	}
	return list
}

func (w *world) writeLog(from, to hlc.Timestamp) format.Object {
	w.t.Helper()
	it := rows.FromSlice(w.changes(format.AllKeys(), from, to))
	return must(w.b.WriteLog(w.t.Context(), w.timeline, from, to, it))(w.t)
}

// log makes n writes and stores the log up to them.
func (w *world) log(n int) format.Object {
	w.t.Helper()
	w.write(n)
	w.now++
	from := w.checkpoint
	w.checkpoint = w.now
	return w.writeLog(from, w.now)
}

// base takes a base backup while writes continue, and reuses the parts that have not changed.
func (w *world) base() format.Object {
	w.t.Helper()
	previous := w.parts
	w.parts = nil
	for i, s := range spans() {
		w.write(1)
		var parts []format.Part
		if previous != nil && w.changes(s, previous[i][0].Timestamp, w.now) == nil {
			for _, p := range previous[i] {
				p.Timestamp = w.now
				parts = append(parts, p)
			}
		} else {
			it := rows.FromSlice(w.state(s, w.now))
			parts = must(w.b.WriteParts(w.t.Context(), w.timeline, s, w.now, it))(w.t)
		}
		w.parts = append(w.parts, parts)
	}
	w.log(0)
	return must(w.b.WriteBase(w.t.Context(), w.timeline, slices.Concat(w.parts...)))(w.t)
}

func (w *world) verifiedBase() format.Object {
	w.t.Helper()
	base := w.base()
	check(w.t, VerifyBase(w.t.Context(), w.b, base, Options{}))
	return base
}

// open does everything that a restore does before it writes.
func (w *world) open(at hlc.Timestamp, spans ...format.Span) (*State, error) {
	s, err := Find(w.t.Context(), w.b, at)
	if err != nil {
		return nil, err
	}
	return s.Open(w.t.Context(), Options{Spans: spans})
}

// checkRestore compares some spans of a moment with the model, or else all keys.
func (w *world) checkRestore(at hlc.Timestamp, spans ...format.Span) {
	w.t.Helper()
	st := must(w.open(at, spans...))(w.t)
	w.checkState(st, spans...)
	check(w.t, st.Close())
}

func (w *world) checkState(st *State, spans ...format.Span) {
	w.t.Helper()
	if spans == nil {
		spans = []format.Span{format.AllKeys()}
	}
	for _, s := range spans {
		got, want := must(rows.Collect(st.Rows(w.t.Context(), s)))(w.t), w.state(s, st.At)
		if count, _ := st.Size(s); !reflect.DeepEqual(got, want) || count < int64(len(want)) {
			w.t.Fatalf("%q at %d, of at most %d rows:\n got %v\nwant %v", s, st.At, count, got, want)
		}
	}
}

func (w *world) intervals() []Interval {
	w.t.Helper()
	return must(Load(w.t.Context(), w.b))(w.t).Intervals()
}

func (w *world) verify() *Report {
	w.t.Helper()
	return must(Verify(w.t.Context(), w.b, VerifyOptions{}))(w.t)
}

func (w *world) remove(name fmt.Stringer) {
	w.t.Helper()
	check(w.t, w.store.Delete(w.t.Context(), name.String()))
}

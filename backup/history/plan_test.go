package history

import (
	"errors"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/backup/target/targettest"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

func (w *world) salvage() (map[string]rows.Row, []Loss) {
	w.t.Helper()
	ctx, got := w.t.Context(), map[string]rows.Row{}
	s := must(LocateWithoutBase(ctx, w.b, Latest))(w.t)
	if s == nil {
		s = must(Locate(ctx, w.b, Latest))(w.t)
	}
	st := must(s.Open(ctx, Options{Salvage: true}))(w.t)
	for _, r := range must(rows.Collect(st.Rows(ctx, format.AllKeys())))(w.t) {
		got[string(r.Key)] = r
	}
	check(w.t, st.Close())
	return got, st.Losses
}

// Whatever two objects are damaged, a key is right unless a loss covers its last version.
func TestSalvageIsWrongOnlyWhereItSays(t *testing.T) {
	t.Parallel()
	w, _ := busyWorld(t, 2)
	w.log(15)
	w.log(0) // stays, because nothing reveals a lost end
	names := slices.DeleteFunc(targettest.Names(t, w.store, "", ""), func(name string) bool {
		n, ok := format.ParseName(name)
		return !ok || n.To == w.checkpoint
	})
	outcomes := map[bool]int{}
	for i := range 4 * len(names) {
		f, first, second := w.fork(), names[i/4], names[w.random.IntN(len(names))]
		damages(first, "")["flip"](f)
		damages(second, "")["delete"](f)
		got, losses := f.salvage()
		all := rows.FromSlice(w.changes(format.AllKeys(), 0, w.now))
		for _, last := range must(rows.Collect(rows.Newest(all)))(t) {
			r, exists := got[string(last.Key)]
			if (exists == last.Deleted || exists && !reflect.DeepEqual(r, last)) &&
				!slices.ContainsFunc(losses, func(l Loss) bool {
					return l.Span.Contains(last.Key) && l.From < last.Timestamp && last.Timestamp <= l.To
				}) {
				t.Fatalf("without %s and %s: %v, want %v; the losses are %v", first, second, r, last, losses)
			}
		}
		st, err := f.open(Latest)
		if outcomes[err == nil]++; err == nil {
			f.checkState(st)
			check(t, st.Close())
		} else if !errors.Is(err, format.ErrDamaged) || len(losses) == 0 {
			t.Fatalf("without %s and %s: %v, with the losses %v", first, second, err, losses)
		}
		for _, in := range f.verify().Catalog.Intervals() {
			f.checkRestore(in.From)
			f.checkRestore(in.To)
		}
	}
	if len(outcomes) != 2 {
		t.Errorf("the outcomes are %v", outcomes)
	}
}

func TestDamagedObjectIsReplacedByOthers(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1)
	w.verifiedBase()
	oldPart := w.parts[2][0].Object
	w.log(30)
	base, log := w.verifiedBase(), w.log(3)
	w.writeLog(log.From, log.From+1)
	w.writeLog(log.From+1, log.To)
	for _, objects := range [][]format.Object{{base}, {log}, {w.parts[1][0].Object, oldPart}} {
		for _, how := range []string{"flip", "delete"} {
			f := w.fork()
			for _, o := range objects {
				damages(o.String(), "")[how](f)
			}
			f.checkRestore(Latest)
			if in := f.verify().Catalog.Intervals(); len(in) != 1 || in[0].To != w.checkpoint {
				t.Errorf("%s %v: verify lists %+v", how, objects, in)
			}
		}
	}
}

func TestSalvageReadsPartsWithoutTheirManifests(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1)
	base, log := w.base(), w.log(15)
	w.log(0)
	want, _ := w.salvage()
	for _, how := range []string{"flip", "delete"} {
		for _, o := range []format.Object{log, must(w.b.ReadManifest(t.Context(), log))(t)[0].Object} {
			f := w.fork()
			damages(o.String(), "")[how](f)
			s := must(must(Locate(t.Context(), f.b, Latest))(t).BeforeLoss(t.Context()))(t)
			if s.At != log.From || s.Doubt == "" {
				t.Errorf("%s %v: the moment before the loss is %+v", how, o, s)
			}
		}
	}
	w.remove(log)
	w.remove(base)
	if got, losses := w.salvage(); !reflect.DeepEqual(got, want) || len(losses) == 0 {
		t.Errorf("got %v with the losses %v, want %v", got, losses, want)
	}
}

func TestUnchangedPartIsDownloadedOnce(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1)
	w.base()
	w.base()
	base, idle, reads := w.base(), w.parts[0][0].Object, 0
	w.store.SetFaults(func(_ target.Op, name string) target.Fault {
		if name == idle.String() {
			reads++
		}
		return target.NoFault
	})
	if check(t, VerifyBase(t.Context(), w.b, base, Options{})); reads != 1 {
		t.Errorf("the agent's check read it %d times", reads)
	}
	if reads = 0; w.verify().Compared != 2 || reads != 1 {
		t.Errorf("verify read it %d times", reads)
	}
	damages(idle.String(), "")["flip"](w)
	err := VerifyBase(t.Context(), w.b, base, Options{})
	if err == nil || !strings.Contains(err.Error(), idle.String()) {
		t.Errorf("with the reused part damaged: %v", err)
	}
}

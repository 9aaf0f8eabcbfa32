package history

import (
	"errors"
	"testing"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/target"
)

func TestCrashAtEachStepOfReclaiming(t *testing.T) {
	t.Parallel()
	w, policy := newWorld(t, 1), Retention{Keep: day, Weekly: 1}
	weekly, expired, kept := w.verifiedBase(), w.nextDay(), w.nextDay()
	w.nextDay()
	unfinished := w.log(20)
	orphan := must(w.b.ReadManifest(t.Context(), unfinished))(t)[0].Object
	w.remove(unfinished)
	for crash, done := 0, false; !done; crash++ {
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
		_, err := Reclaim(t.Context(), f.b, policy, f.now, f.now)
		done = err == nil
		f.store.SetFaults(nil)
		f.checkKept()
		must(Reclaim(t.Context(), f.b, policy, f.now, f.now))(t)
		if in := f.intervals(); len(in) != 2 || in[0].To != weekly.To || in[1].From != kept.To {
			t.Fatalf("after a crash at step %d, the intervals are %+v", crash, in)
		}
		for _, o := range []format.Object{expired, orphan} {
			if _, err := f.b.Fetch(t.Context(), o); !errors.Is(err, format.ErrDamaged) {
				t.Fatalf("after a crash at step %d, %v remains", crash, o.Name)
			}
		}
	}
}

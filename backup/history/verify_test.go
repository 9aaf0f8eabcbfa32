package history

import (
	"bytes"
	"errors"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/target/targettest"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

func (r *Report) names(object string) bool {
	return slices.ContainsFunc(r.Problems, func(p Problem) bool {
		return strings.HasPrefix(object, p.Object) && strings.Contains(p.Err.Error(), p.Object)
	})
}

// damages returns the ways to damage an object. other is the name of a second object.
func damages(name, other string) map[string]func(*world) {
	get := func(w *world, name string) []byte { return must(w.store.Get(w.t.Context(), name, 1<<20))(w.t) }
	put := func(w *world, name string, data []byte) { check(w.t, w.store.Put(w.t.Context(), name, data)) }
	change := func(f func([]byte) []byte) func(*world) {
		return func(w *world) { put(w, name, f(get(w, name))) }
	}
	remove := func(w *world) { check(w.t, w.store.Delete(w.t.Context(), name)) }
	return map[string]func(*world){
		"flip":     change(func(b []byte) []byte { b[len(b)/2] ^= 1; return b }),
		"truncate": change(func(b []byte) []byte { return b[:len(b)-1] }),
		"empty":    change(func([]byte) []byte { return nil }),
		"extend":   change(func(b []byte) []byte { return append(b, 0) }),
		"swap": func(w *world) {
			a, b := get(w, name), get(w, other)
			put(w, name, b)
			put(w, other, a)
		},
		"delete": remove,
		"rename": func(w *world) {
			put(w, name+".bak", get(w, name))
			remove(w)
		},
	}
}

func TestDamageToEachKindOfObject(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1)
	base := w.base()
	w.log(2)
	w.log(15)
	w.log(2)
	check(t, VerifyBase(t.Context(), w.b, base, Options{}))
	names := slices.DeleteFunc(targettest.Names(t, w.store, "", ""),
		func(name string) bool { return name == format.ConfigName })
	kinds := map[format.Kind]bool{}
	for i, name := range names {
		parsed, isObject := format.ParseName(name)
		kinds[parsed.Kind] = true
		for how, damage := range damages(name, names[(i+1)%len(names)]) {
			if !isObject && (how == "delete" || how == "rename") {
				continue // a base backup without its mark looks like one that is not verified yet
			}
			f := w.fork()
			damage(f)
			if r := f.verify(); !r.names(name) {
				t.Errorf("%s %s: verify reports %v", how, name, r.Problems)
			}
			if _, err := f.open(Latest); isObject && !errors.Is(err, format.ErrDamaged) {
				t.Errorf("%s %s: a restore gets %v", how, name, err)
			}
		}
	}
	if len(kinds) != 5 {
		t.Errorf("only the kinds %v were damaged", slices.Collect(maps.Keys(kinds)))
	}
}

func TestOnlyTheRecordRevealsALostEndOfTheLog(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1)
	w.verifiedBase()
	last := w.log(2)
	recorded := VerifyOptions{Timeline: w.timeline, Checkpoint: w.checkpoint}
	if r := must(Verify(t.Context(), w.b, recorded))(t); r.ProblemCount > 0 {
		t.Errorf("the intact backup has %v", r.Problems)
	}
	w.remove(last)
	if r := w.verify(); r.ProblemCount > 0 {
		t.Errorf("without the record: %v", r.Problems)
	}
	if r := must(Verify(t.Context(), w.b, recorded))(t); !r.names(last.String()) {
		t.Errorf("with the record: %v", r.Problems)
	}
}

func TestLostManifestIsReplacedByThePreviousBase(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1)
	w.verifiedBase()
	w.log(5)
	lost := w.verifiedBase()
	w.log(5)
	w.remove(lost)
	w.checkRestore(Latest)
	if r := w.verify(); r.ProblemCount != 1 || !r.names(lost.String()) {
		t.Errorf("verify reports %v", r.Problems)
	}
}

func TestComparisonFindsWhatChecksumsCannot(t *testing.T) {
	t.Parallel()
	// unlogged makes a write that the log never receives.
	unlogged := func(r rows.Row) func(*world) {
		return func(w *world) {
			r.Timestamp = w.checkpoint
			w.versions = append(w.versions, r)
		}
	}
	key := []byte("\x10idle")
	for name, c := range map[string]struct {
		bug func(*world)
		key []byte
	}{
		"lost new key":   {unlogged(rows.Row{Key: []byte(" z")}), []byte(" z")},
		"lost overwrite": {unlogged(rows.Row{Key: key, Value: []byte("0")}), key}, // of the same value
		"lost deletion":  {unlogged(rows.Row{Key: key, Deleted: true}), key},
		"part reused after a change": {func(w *world) {
			w.now++
			w.versions = append(w.versions, rows.Row{Key: key, Timestamp: w.now})
			w.parts[0][0].Timestamp = w.now
		}, key},
	} {
		w := newWorld(t, 1)
		w.verifiedBase()
		w.log(3)
		c.bug(w)
		base := w.base()
		err := VerifyBase(t.Context(), w.b, base, Options{})
		if e, ok := errors.AsType[*MismatchError](err); !ok || e.Keys != 1 || !bytes.Equal(e.First, c.key) {
			t.Errorf("%s: %v", name, err)
		}
		marks := must(w.b.Marks(t.Context(), w.timeline))(t)
		if len(marks) != 2 || marks[0].State != format.Verified || marks[1].State != format.Mismatched {
			t.Errorf("%s: the marks are %v", name, marks)
		}
		if r := w.verify(); r.ProblemCount != 1 || !r.names(base.String()) {
			t.Errorf("%s: verify reports %v", name, r.Problems)
		}
	}
}

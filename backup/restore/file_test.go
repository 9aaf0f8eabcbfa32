package restore

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func userKey(key string) []byte { return kv.UserKey(nil, []byte(key)) }

func put(key, value string, at hlc.Timestamp) rows.Row {
	return rows.Row{Key: userKey(key), Value: []byte(value), Timestamp: at}
}

func sorted(list ...rows.Row) rows.Iterator {
	slices.SortFunc(list, rows.Compare)
	return rows.FromSlice(list)
}

// sampleBackup has a base backup at 100, and a log up to 200.
func sampleBackup(t *testing.T) *format.Backup {
	t.Helper()
	b, err := format.Init(t.Context(), target.NewMemory(), format.Config{Cluster: 7})
	must(t, err)
	parts, err := b.WithPartBytes(100).WriteParts(t.Context(), 1, format.AllKeys(), 100, sorted(
		rows.Row{Key: kv.SessionKey(1), Timestamp: 10},
		rows.Row{Key: kv.AttachedKey(1, userKey("a/lock")), Timestamp: 20}, put("a/lock", "held", 20),
		rows.Row{Key: kv.AttachedKey(1, userKey("a/kept")), Timestamp: 20}, put("a/kept", "permanent", 30),
		// Session 2 has expired, and its key has not been deleted yet.
		rows.Row{Key: kv.AttachedKey(2, userKey("a/gone")), Timestamp: 40}, put("a/gone", "expired", 40),
		put("a/1", "one", 50), put("a0", "outside", 50), put("b\xff", "last", 50),
	))
	must(t, err)
	_, err = b.WriteLog(t.Context(), 1, 100, 200, sorted(
		put("a/lock", "overwritten", 150), rows.Row{Key: userKey("a/1"), Timestamp: 160, Deleted: true},
	))
	must(t, err)
	_, err = b.WriteBase(t.Context(), 1, parts)
	must(t, err)
	return b
}

func keysOf(t *testing.T, b *format.Backup, o Options) (string, Result, error) {
	var all []string
	result, err := Keys(t.Context(), b, o, func(row client.KeyValue) error {
		all = append(all, fmt.Sprintf("%s=%s", row.Key, row.Value))
		return nil
	})
	return strings.Join(all, " "), result, err
}

func TestKeysLeavesOutWhatWasAttachedAtThatMoment(t *testing.T) {
	t.Parallel()
	b := sampleBackup(t)
	for _, c := range []struct {
		o       Options
		want    string
		leftOut int64
	}{
		{Options{At: 149}, "a/1=one a/kept=permanent a0=outside b\xff=last", 2},
		{Options{Scope: Scope{Prefix: "a/"}}, "a/kept=permanent a/lock=overwritten", 1},
		{Options{Scope: Scope{Prefix: "a/", As: "old-"}, At: 100}, "old-1=one old-kept=permanent", 2},
		{Options{Scope: Scope{Prefix: "b\xff"}}, "b\xff=last", 0},
	} {
		got, result, err := keysOf(t, b, c.o)
		if err != nil || got != c.want || result.LeftOut != c.leftOut {
			t.Errorf("%v at %d: %q with %d left out (%v), want %q with %d",
				c.o.Scope, c.o.At, got, result.LeftOut, err, c.want, c.leftOut)
		}
	}
}

func TestBadRequestsYieldNoKey(t *testing.T) {
	t.Parallel()
	b, long := sampleBackup(t), strings.Repeat("x", kv.MaxKeyBytes-1)
	for _, c := range []struct {
		o    Options
		want error
	}{
		{Options{At: 99}, history.ErrNotCovered},
		{Options{At: 201}, history.ErrNotCovered},
		{Options{Scope: Scope{Prefix: "typo/"}}, client.ErrNotFound},
		{Options{Scope: Scope{Keyspace: "typo"}}, client.ErrNotFound},
		{Options{Scope: Scope{Keyspace: "../x"}}, client.ErrInvalid},
		// The first key would fit, and the second would not.
		{Options{Scope: Scope{Prefix: "a/", As: long}, At: 100}, client.ErrInvalid},
	} {
		if got, _, err := keysOf(t, b, c.o); !errors.Is(err, c.want) || got != "" {
			t.Errorf("%v at %d: %.50q, %v, want %v", c.o.Scope, c.o.At, got, err, c.want)
		}
	}
}

func TestEveryDamagedObjectIsFoundBeforeTheFirstKey(t *testing.T) {
	t.Parallel()
	intact := sampleBackup(t).Target().(*target.Memory)
	objects := 0
	for entry, err := range intact.List(t.Context(), "", "") {
		must(t, err)
		if entry.Name == format.ConfigName {
			continue
		}
		objects++
		store := intact.Clone()
		data, err := store.Get(t.Context(), entry.Name, entry.Size)
		must(t, err)
		data[len(data)/2] ^= 1
		must(t, store.Put(t.Context(), entry.Name, data))
		b, err := format.Open(t.Context(), store, nil)
		must(t, err)
		got, _, err := keysOf(t, b, Options{})
		if !errors.Is(err, format.ErrDamaged) || !strings.Contains(err.Error(), entry.Name) || got != "" {
			t.Errorf("with a bit flipped in %s: %q, %v", entry.Name, got, err)
		}
	}
	if objects < 4 {
		t.Errorf("the backup has only %d objects", objects)
	}
}

// An export from a damaged store lacks the head of a keyspace, and the keys from "m" on.
func TestMissingSpansAreReportedAndNeverReplaced(t *testing.T) {
	t.Parallel()
	b, err := format.Init(t.Context(), target.NewMemory(), format.Config{Cluster: 7})
	must(t, err)
	all, middle := format.AllKeys(), append(kv.KeyspaceHead("orders"), 'n')
	readable := format.Span{Start: middle, End: userKey("m")}
	parts, err := b.WriteParts(t.Context(), 1, readable, 100,
		sorted(rows.Row{Key: append(slices.Clone(middle), 'x'), Timestamp: 50}, put("a", "1", 50)))
	must(t, err)
	missing := func(start, end []byte) []format.Part {
		return []format.Part{{Span: format.Span{Start: start, End: end}, Timestamp: 100, Missing: true}}
	}
	_, err = b.WriteBase(t.Context(), 1,
		slices.Concat(missing(all.Start, middle), parts, missing(readable.End, all.End)))
	must(t, err)

	got, result, err := keysOf(t, b, Options{})
	warnings := strings.Join(result.Warnings, "\n")
	if err != nil || got != "a=1" || len(result.Missing) != 4 || !strings.Contains(warnings, `from "m" to ∞`) ||
		!strings.Contains(warnings, `keyspace "orders"`) {
		t.Errorf("%q, %v, with the warnings:\n%s", got, err, warnings)
	}
	// A salvage gives the keyspace a new head.
	_, result, err = keysOf(t, b, Options{Salvage: true})
	warnings = strings.Join(result.Warnings, "\n")
	if err != nil || len(result.Missing) != 4 || !strings.Contains(warnings, "orders may be incomplete") {
		t.Errorf("the salvage lacks %v (%v), with the warnings:\n%s", result.Missing, err, warnings)
	}
	for _, o := range []Options{{Replace: true}, {Scope: Scope{Keyspace: "orders"}}} {
		if _, _, err := keysOf(t, b, o); !errors.Is(err, history.ErrIncomplete) {
			t.Errorf("%+v: %v", o, err)
		}
	}
}

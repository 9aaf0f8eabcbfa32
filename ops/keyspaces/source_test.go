package keyspaces_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/flotilla-kv/flotilla/etcd/dbfile"
	model "github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/procedure"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// stored returns the rows of a keyspace.
func stored(name string, contents ...procedure.Row) (list []rows.Row) {
	for _, r := range contents {
		list = append(list, rows.Row{Key: append(kv.KeyspaceHead(name), r.Key...), Value: r.Value})
	}
	return list
}

func key(name string, revision, lease int64) procedure.Row {
	return model.KeyContent(&mvccpb.KeyValue{
		Key: []byte(name), Value: []byte("v"), CreateRevision: 2, ModRevision: revision, Version: 3,
		Lease: lease,
	})
}

func TestListFindsEachKeyspaceAmongOtherRows(t *testing.T) {
	t.Parallel()
	loading, err := model.Interpreter{}.Fork(nil, 1, true)
	must(t, err)
	all, err := keyspaces.ListRows(rows.FromSlice(slices.Concat(
		[]rows.Row{{Key: []byte{kv.SystemPrefix, 'x'}}},
		stored("a", model.HeadContent(9), procedure.Row{Key: []byte("a12345678x")}, key("x", 5, 7),
			key("y", 9, 0), model.LeaseContent(7, 60), procedure.Row{Key: []byte("nx")},
			procedure.Row{Key: []byte("ny")}),
		stored("a-b", model.HeadContent(1)),
		stored("c", procedure.Row{Value: loading}),
		[]rows.Row{{Key: []byte{kv.UserPrefix, 'x'}}},
	)))
	must(t, err)
	var got []string
	for _, i := range all {
		incomplete := errors.Is(i.Check(), keyspaces.ErrIncomplete)
		got = append(got, fmt.Sprint(i.Name, " ", i.Keys, i.Leases, incomplete))
	}
	if want := []string{"a 2 1 false", "a-b 0 0 false", "c 0 0 true"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestListRejectsDamagedKeyspaces(t *testing.T) {
	t.Parallel()
	head := model.HeadContent(9)
	for name, list := range map[string][]rows.Row{
		"no head":         stored("a", key("x", 5, 0)),
		"control codes":   stored("\x1b[2J", head),
		"bad head":        stored("a", procedure.Row{Value: []byte{9}}),
		"huge revision":   stored("a", model.HeadContent(keyspaces.MaxRevision+1)),
		"unsorted":        stored("a", head, key("y", 5, 0), key("x", 5, 0)),
		"two versions":    stored("a", head, key("x", 6, 0), key("x", 5, 0)),
		"bad key":         stored("a", head, procedure.Row{Key: []byte("kx"), Value: []byte{1}}),
		"future revision": stored("a", head, key("x", 10, 0)),
	} {
		_, err := keyspaces.ListRows(rows.FromSlice(list))
		if !errors.Is(err, keyspaces.ErrMalformed) || strings.Contains(err.Error(), "\x1b") {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestSnapshotFileKeepsKeysAndLeases(t *testing.T) {
	t.Parallel()
	contents := []procedure.Row{model.HeadContent(9000)}
	for i := range int64(keyspaces.PageRows + 10) { // in the opposite order of their revisions
		contents = append(contents, key(fmt.Sprintf("%04d", i), 9000-i, i%2*7))
	}
	want := stored("a", append(contents, model.LeaseContent(7, 60))...)
	path := filepath.Join(t.TempDir(), "db")
	info, err := keyspaces.WriteSnapshot(t.Context(), path, rows.FromSlice(want), 0)
	if err != nil || info.Keys != keyspaces.PageRows+10 || info.Leases != 1 || info.Revision != 9000 {
		t.Fatalf("%+v, %v", info, err)
	}
	_, err = keyspaces.WriteSnapshot(t.Context(), path, rows.FromSlice(want), 0)
	if !errors.Is(err, os.ErrExist) {
		t.Errorf("writing over a snapshot: %v", err)
	}
	source, _, err := keyspaces.OpenSnapshot(t.Context(), path, "a", true)
	must(t, err)
	got, err := rows.Collect(source)
	must(t, err)
	if !slices.EqualFunc(got, want, func(a, b rows.Row) bool {
		return string(a.Key) == string(b.Key) && string(a.Value) == string(b.Value)
	}) {
		t.Errorf("%d rows came back as %d different ones", len(want), len(got))
	}

	damaged := rows.FromSlice(append(want, want[1]))
	_, err = keyspaces.WriteSnapshot(t.Context(), path+"2", damaged, 0)
	if !errors.Is(err, keyspaces.ErrMalformed) {
		t.Errorf("a damaged source: %v", err)
	}
	if _, err := os.Stat(path + "2"); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("a partial file remains: %v", err)
	}
}

func TestSnapshotWithAnOversizedKeyIsRefused(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "db")
	w, err := dbfile.Create(path, 5)
	must(t, err)
	must(t, w.Add([]*mvccpb.KeyValue{{Key: make([]byte, kv.MaxKeyBytes), ModRevision: 5}}))
	must(t, w.Close(nil))
	_, _, err = keyspaces.OpenSnapshot(t.Context(), path, "a", true)
	if err == nil || !strings.Contains(err.Error(), "too long") {
		t.Errorf("got %v", err)
	}
}

package loadtest

import (
	"errors"
	"io"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
)

func fsConfig(t *testing.T, operations int64) Config {
	c := testConfig(t, FSWorkload)
	c.KeyPrefix, c.Duration, c.Operations, c.Clients = "fs/", 0, operations, 4
	return c
}

func TestTheTreeCheckFindsEachKindOfDamage(t *testing.T) {
	t.Parallel()
	f, _ := openMemory(t, "fs/")
	r, err := Run(t.Context(), fsConfig(t, 100), f, &TableReporter{Out: io.Discard})
	if err != nil || r.Total.Count != 100 || len(r.Operations) != 4 ||
		r.Tree.Files != 2*fsFiles*fsDirectories+r.Operations[0].Count {
		t.Fatalf("%+v, %v", r, err)
	}
	tr := &tree{keys: keyspace{prefix: "fs/"}}
	entry, inode := tr.entry(0, initialName(fixedFile, 0, 0)), tr.entry(fsDirectories, "")
	for _, c := range []struct {
		want string
		lost [][]byte
	}{
		{"do not refer to each other", [][]byte{entry}},
		{"do not refer to each other", [][]byte{inode}},
		{"4095 fixed", [][]byte{entry, inode}},
		{"255 directories", [][]byte{tr.entry(7, "")}},
	} {
		var restore []client.Op
		for _, key := range c.lost {
			old, err := f.client().Get(t.Context(), key)
			restore = append(restore, client.PutOp(key, old.Value))
			if _, failed := f.client().Delete(t.Context(), key); err != nil || failed != nil {
				t.Fatal(err, failed)
			}
		}
		r, err := Run(t.Context(), fsConfig(t, 1), f, &TableReporter{Out: io.Discard})
		if !errors.Is(err, ErrWrongData) || !strings.Contains(r.Tree.Wrong, c.want) {
			t.Errorf("without %q: %v, want %q", c.lost, err, c.want)
		}
		f.client().Batch(t.Context(), restore)
	}
}

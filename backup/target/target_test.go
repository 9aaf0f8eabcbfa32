package target_test

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/backup/target/targettest"
)

func openDir(t *testing.T, location string) *target.Dir {
	t.Helper()
	d, err := target.OpenDir(location)
	if err != nil {
		t.Fatal(err)
	}
	return d
}

func TestDirConforms(t *testing.T) {
	t.Parallel()
	targettest.Run(t, openDir(t, filepath.Join(t.TempDir(), "not", "yet")))
}

func TestMemoryConforms(t *testing.T) {
	t.Parallel()
	targettest.Run(t, target.NewMemory())
}

func TestDirLocations(t *testing.T) {
	t.Parallel()
	root := t.TempDir()
	for location, want := range map[string]string{
		root + "/a/":                    root + "/a",
		"file://" + root + "/a%20b":     root + "/a b",
		"FILE://localhost" + root:       root,
		"file:" + root:                  root,
		root + "/2027-01-03T09:10/more": root + "/2027-01-03T09:10/more",
	} {
		if got := openDir(t, location).String(); got != want {
			t.Errorf("%s is %s, want %s", location, got, want)
		}
	}
	file := filepath.Join(root, "file")
	if err := os.WriteFile(file, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	for _, location := range []string{
		"", file, "file://relative/dir", "file://", "s3:/bucket", "gs://bucket", "ftp://ann:secret@host/",
	} {
		if _, err := target.OpenDir(location); err == nil || strings.Contains(err.Error(), "secret") {
			t.Errorf("%q: %v", location, err)
		}
	}
}

func TestDirRefusesToWriteWhenUnmounted(t *testing.T) {
	t.Parallel()
	for _, root := range []string{t.TempDir(), filepath.Join(t.TempDir(), "gone")} {
		err := openDir(t, root).Put(t.Context(), "a/log/1", []byte("x"))
		if left, _ := os.ReadDir(root); err == nil || len(left) > 0 {
			t.Errorf("%v; the directory holds %v", err, left)
		}
	}
}

func TestDirHidesAndRemovesTemporaryFiles(t *testing.T) {
	t.Parallel()
	root := t.TempDir()
	stale, fresh := filepath.Join(root, ".tmp", "stale"), filepath.Join(root, ".tmp", "fresh")
	old := time.Now().Add(-48 * time.Hour)
	if err := errors.Join(os.Mkdir(filepath.Dir(stale), 0o700), os.WriteFile(stale, nil, 0o600),
		os.WriteFile(fresh, nil, 0o600), os.Chtimes(stale, old, old)); err != nil {
		t.Fatal(err)
	}
	d := openDir(t, root)
	if err := d.Put(t.Context(), "a", nil); err != nil {
		t.Fatal(err)
	}
	if left, _ := os.ReadDir(filepath.Dir(stale)); len(left) != 1 || left[0].Name() != "fresh" {
		t.Errorf("the temporary files are %v", left)
	}
	if got := targettest.Names(t, d, "", ""); len(got) != 1 {
		t.Errorf("the listing is %q", got)
	}
	if info, err := os.Stat(filepath.Join(root, "a")); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("the object is %v: %v", info, err)
	}
}

func TestMemoryFaults(t *testing.T) {
	t.Parallel()
	for fault, stored := range map[target.Fault]int{target.LoseRequest: 0, target.LoseResponse: 1} {
		m := target.NewMemory()
		m.SetFaults(func(target.Op, string) target.Fault { return fault })
		err := m.Put(t.Context(), "a", nil)
		if got := targettest.Names(t, m.Clone(), "", ""); err != target.ErrInjected || len(got) != stored {
			t.Errorf("fault %d: %v, and the target holds %q", fault, err, got)
		}
	}
}

package target_test

import (
	"errors"
	"os"
	"path/filepath"
	"runtime"
	"syscall"
	"testing"

	"github.com/flotilla-kv/flotilla/backup/format/agekey"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/internal/atomicfile"
)

// writeOnlyDir returns a directory in which the test can create files, but which it cannot open.
func writeOnlyDir(t *testing.T) string {
	dir := t.TempDir()
	if err := errors.Join(os.Chmod(filepath.Dir(dir), 0o755), os.Chmod(dir, 0o333)); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.Chmod(dir, 0o700) })
	if os.Geteuid() == 0 { // root ignores file modes, unless its thread takes another user's access
		const nobody = 65534
		runtime.LockOSThread()
		_ = syscall.Setfsuid(nobody) // never reports a failure
		t.Cleanup(func() { _ = syscall.Setfsuid(0) })
	}
	return dir
}

// A backup reports a change only if it is durable, so a repeated attempt must fail as well.
func TestDirFailsWhereItCannotSync(t *testing.T) {
	parent := writeOnlyDir(t)
	for _, root := range []string{parent, filepath.Join(parent, "new")} {
		d, err := target.OpenDir(root)
		if err != nil {
			t.Fatal(err)
		}
		for range 2 {
			if err := d.Put(t.Context(), "a", nil); !errors.Is(err, os.ErrPermission) {
				t.Errorf("Put in %s returned %v", root, err)
			}
		}
		if err := d.Delete(t.Context(), "a"); root == parent && !errors.Is(err, os.ErrPermission) {
			t.Errorf("Delete returned %v", err)
		}
	}

	// A command's output goes to such a directory all the same.
	out := filepath.Join(parent, "out")
	if err := errors.Join(atomicfile.Write(out, nil, 0o600, os.Rename),
		atomicfile.Build(out, func(string) error { return nil })); err != nil {
		t.Error(err)
	}
}

// A key that remained would be used by the next attempt, although a crash could lose it.
func TestAKeyThatCannotBeSyncedIsRemoved(t *testing.T) {
	key, err := agekey.Generate()
	if err != nil {
		t.Fatal(err)
	}
	path := filepath.Join(writeOnlyDir(t), "key")
	if err := key.Save(path); !errors.Is(err, os.ErrPermission) {
		t.Errorf("Save returned %v", err)
	}
	if _, err := os.Stat(path); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("the key remains: %v", err)
	}
}

package agekey

import (
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"
)

func TestHoldingAKeyDisablesCoreDumps(t *testing.T) {
	path := filepath.Join(t.TempDir(), "key")
	check(t, generate(t).Save(path))
	for name, hold := range map[string]func() (*Key, error){
		"Generate": Generate, "Load": func() (*Key, error) { return Load(path) },
	} {
		check(t, unix.Prctl(unix.PR_SET_DUMPABLE, 1, 0, 0, 0))
		_, err := hold()
		check(t, err)
		if dumpable, err := unix.PrctlRetInt(unix.PR_GET_DUMPABLE, 0, 0, 0, 0); err != nil || dumpable != 0 {
			t.Errorf("after %s, the dumpable attribute is %d (%v)", name, dumpable, err)
		}
	}
}

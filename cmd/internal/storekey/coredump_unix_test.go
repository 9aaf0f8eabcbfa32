//go:build unix

package storekey

import (
	"path/filepath"
	"syscall"
	"testing"

	"github.com/spf13/pflag"
)

func TestLoadingAKeyDisablesCoreDumps(t *testing.T) {
	path := filepath.Join(t.TempDir(), "key")
	if err := generate(path); err != nil {
		t.Fatal(err)
	}
	fs := pflag.NewFlagSet("", pflag.PanicOnError)
	Register(fs)
	_ = fs.Parse([]string{"--store-key", path})
	if _, err := Load(t.Context(), fs, t.TempDir()); err != nil {
		t.Fatal(err)
	}
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_CORE, &limit); err != nil || limit.Max != 0 {
		t.Errorf("the limit on core dumps is %+v (%v)", limit, err)
	}
}

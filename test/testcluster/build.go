package testcluster

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/invariant"
)

// builds holds the result of every Build, by name.
//
//lint:allow package-var all tests of a process share the binaries
var builds sync.Map

type buildResult struct {
	once sync.Once
	dir  string
	err  error
}

// Build calls build with an empty directory, once per name and process, and returns the directory.
func Build(name string, build func(dir string) error) (dir string, err error) {
	entry, _ := builds.LoadOrStore(name, &buildResult{})
	b := entry.(*buildResult)
	b.once.Do(func() {
		if b.dir, b.err = os.MkdirTemp("", "flotilla-bin-"); b.err == nil {
			b.err = build(b.dir)
		}
	})
	return b.dir, b.err
}

// RemoveBuilds removes the directories created by Build. Call it before the process exits.
func RemoveBuilds() {
	for _, b := range builds.Range {
		_ = os.RemoveAll(b.(*buildResult).dir)
	}
}

// GoBuild builds commands of this module, such as "flotilla-node", into dir, with assertions on.
func GoBuild(dir, tags string, commands ...string) error {
	return goBuild(dir, tags, invariant.LinkerFlag, commands...)
}

func goBuild(dir, tags, linkerFlag string, commands ...string) error {
	// Debug information takes most of the linker's time. Stack traces and profiles do not need it.
	cmd := exec.Command("go", "build", "-ldflags=-w "+linkerFlag, "-tags", tags, "-o", dir)
	for _, name := range commands {
		cmd.Args = append(cmd.Args, "github.com/flotilla-kv/flotilla/cmd/"+name)
	}
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("build %v: %w\n%s", commands, err, out)
	}
	return nil
}

// BuildCurrent builds flotilla, flotilla-node and flotilla-loadtest from this tree, for
// measurements. As in a release, expensive assertions are off.
func BuildCurrent() (dir string, err error) { return buildAll("current", "") }

func buildAll(name, linkerFlag string) (dir string, err error) {
	return Build(name, func(dir string) error {
		return goBuild(dir, "", linkerFlag, "flotilla", "flotilla-node", "flotilla-loadtest")
	})
}

// Binary returns the path of a binary built from this tree. It has assertions on in a test, but
// not in a benchmark.
func Binary(t testing.TB, name string) string {
	t.Helper()
	build := BuildCurrent
	if _, benchmark := t.(*testing.B); !benchmark {
		build = func() (string, error) { return buildAll("asserting", invariant.LinkerFlag) }
	}
	dir, err := build()
	if err != nil {
		t.Fatal(err)
	}
	return filepath.Join(dir, name)
}

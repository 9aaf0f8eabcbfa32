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

// commandPath is the import path of this module's commands, without their name.
const commandPath = "github.com/flotilla-kv/flotilla/cmd/"

// GoBuild builds commands of this module, such as "flotilla-node", into dir, with assertions on.
//
// "go run" keeps its executables in the build cache, unlike "go build", so all test packages
// together link each command once. With -exec, it copies the executable instead of running it.
func GoBuild(dir, tags string, commands ...string) error {
	for _, name := range commands {
		err := runGo("run", "-exec=cp", "-ldflags="+invariant.LinkerFlag, "-tags", tags,
			commandPath+name, dir)
		if err != nil {
			return err
		}
	}
	return nil
}

func runGo(args ...string) error {
	cmd := exec.Command("go", args...)
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w\n%s", cmd, err, out)
	}
	return nil
}

// BuildCurrent builds flotilla, flotilla-node and flotilla-loadtest from this tree, for
// measurements. As in a release, expensive assertions are off.
func BuildCurrent() (dir string, err error) {
	return Build("current", func(dir string) error {
		// Debug information takes most of the linker's time, and profiles do not need it.
		return runGo("build", "-ldflags=-w", "-tags=", "-o", dir,
			commandPath+"flotilla", commandPath+"flotilla-node", commandPath+"flotilla-loadtest")
	})
}

// buildAsserting is like BuildCurrent, for tests: expensive assertions are on.
func buildAsserting() (dir string, err error) {
	return Build("asserting", func(dir string) error {
		return GoBuild(dir, "", "flotilla", "flotilla-node", "flotilla-loadtest")
	})
}

// Binary returns the path of a binary built from this tree. It has assertions on in a test, but
// not in a benchmark.
func Binary(t testing.TB, name string) string {
	t.Helper()
	build := BuildCurrent
	if _, benchmark := t.(*testing.B); !benchmark {
		build = buildAsserting
	}
	dir, err := build()
	if err != nil {
		t.Fatal(err)
	}
	return filepath.Join(dir, name)
}

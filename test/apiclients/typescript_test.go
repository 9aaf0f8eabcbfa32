package apiclients

import (
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/flotilla-kv/flotilla/test/testcluster"
)

var (
	typescript = flag.String("typescript", "", "a directory that install-typescript has prepared")
	jsRuntime  = flag.String("runtime", "node", "the path of node, deno or bun, for the TypeScript client")
)

// runtimeArgs returns the runtime's arguments for a program in the client's directory.
func runtimeArgs(program string, args ...string) []string {
	args = append([]string{filepath.Join(*typescript, program)}, args...)
	if filepath.Base(*jsRuntime) == "deno" {
		return append([]string{"run", "-A"}, args...)
	}
	return args
}

func TestTypeScript(t *testing.T) {
	need(t, *typescript)
	runCases(t, func(_ *testcluster.Cluster, api, input string) string {
		return succeed(t, input, *jsRuntime, runtimeArgs("test/programs/conformance.mjs", api)...)
	})
}

// The TypeScript client's own tests start their nodes themselves.
func TestTypeScriptUnit(t *testing.T) {
	need(t, *typescript)
	t.Parallel()
	files, err := filepath.Glob(filepath.Join(*typescript, "test/*.test.mjs"))
	if err != nil || len(files) == 0 {
		t.Fatal("no tests found:", err)
	}
	args := map[string][]string{
		"node": {"--test"}, "deno": {"test", "-A", "--no-check"}, "bun": {"test"},
	}[filepath.Base(*jsRuntime)]
	for _, name := range exemptTests(t, "typescript") { // only Node.js runs a release's tests
		args = append(args, "--test-skip-pattern=^"+regexp.QuoteMeta(name)+"$")
	}
	cmd := exec.CommandContext(t.Context(), *jsRuntime, append(args, files...)...)
	bin := filepath.Dir(testcluster.Binary(t, "flotilla"))
	cmd.Dir, cmd.Env = *typescript, append(os.Environ(), "PATH="+bin+":"+os.Getenv("PATH"))
	if output, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("%v:\n%s", err, passedTest.ReplaceAll(output, nil))
	}
}

// passedTest matches what Node.js prints for a test that passes, which would bury the failures.
var passedTest = regexp.MustCompile(`(?m)^# Subtest: .*\nok .*\n  ---\n(  \w.*\n)*  \.\.\.\n`)

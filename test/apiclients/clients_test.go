// Package apiclients runs one set of conformance cases, cases.json, with the Go, Python and
// TypeScript clients, and Node.js with the stock gRPC package. "make test-api-clients" installs them.
//
// A case is a list of steps, each with the result that it must have. Its keys get a prefix of their
// own, and its strings stand for the bytes of their code points. A runner for another language takes
// an endpoint, reads one {"prefix", "steps"} from each line, and prints a list of results for each.
package apiclients

import (
	"encoding/json"
	"flag"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/testport"
)

var (
	python  = flag.String("python", "", "a Python with the client installed")
	modules = flag.String("node-modules", "", "a directory with @grpc/grpc-js and @grpc/proto-loader")
	source  = flag.String("source", "../..", "the source tree that has the cases and the Python tests")
)

func TestMain(m *testing.M) {
	defer testcluster.RemoveBuilds()
	m.Run()
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// runCases runs all cases through run, with the keys of each divided between two ranges. It
// leaves out the cases that have one of the unsupported operations.
func runCases(
	t *testing.T, run func(c *testcluster.Cluster, api, input string) (output string), unsupported ...string,
) {
	t.Parallel()
	c, api := &testcluster.Cluster{T: t}, testport.Draw(t, 1)[0]
	c.Add("--api", api)
	c.StartAll()
	data, err := os.ReadFile(*source + "/test/apiclients/cases.json")
	check(t, err)
	var cases map[string][]map[string]any
	check(t, json.Unmarshal(data, &cases))
	has := func(name string, ops ...string) bool {
		return slices.ContainsFunc(cases[name], func(s map[string]any) bool {
			return slices.Contains(ops, s["op"].(string))
		})
	}
	exempt := exemptTests(t, "cases")
	maps.DeleteFunc(cases, func(name string, _ []map[string]any) bool {
		return has(name, unsupported...) || slices.Contains(exempt, name)
	})
	names := slices.Sorted(maps.Keys(cases))
	var input strings.Builder
	for _, name := range names {
		check(t, json.NewEncoder(&input).Encode(map[string]any{"prefix": name + "/", "steps": cases[name]}))
		if r := c.Flotilla("ranges", "split", "--at", name+"/m"); r.Code != 0 {
			t.Fatal(r.Stderr)
		}
		if has(name, "exceed_quota") {
			if r := c.Flotilla("quota", "set", name+"/", "1MiB"); r.Code != 0 {
				t.Fatal(r.Stderr)
			}
		}
	}
	output := json.NewDecoder(strings.NewReader(run(c, api, input.String())))
	for _, name := range names {
		var results []string
		check(t, output.Decode(&results))
		for i, step := range cases[name] {
			if results[i] != step["want"] {
				t.Errorf("%s, step %d: got %q for %v", name, i, results[i], step)
			}
		}
	}
}

func succeed(t *testing.T, input, program string, args ...string) string {
	t.Helper()
	r := testcluster.Run(t, input, program, args...)
	if r.Code != 0 {
		t.Fatalf("%s exited with %d:\n%s%s", program, r.Code, r.Stdout, r.Stderr)
	}
	return r.Stdout
}

func need(t *testing.T, flag string) {
	if flag == "" {
		t.Skip("SKIPPED: make test-api-clients runs this test")
	}
}

func TestGo(t *testing.T) {
	runCases(t, func(c *testcluster.Cluster, _, input string) string {
		return runInGo(t, c.Open(), input)
	}, "overlap") // a call blocks, and a batch has no order
}

func TestPython(t *testing.T) {
	need(t, *python)
	runCases(t, func(_ *testcluster.Cluster, api, input string) string {
		return succeed(t, input, *python, "-EB", *source+"/python/tests/conformance.py", api)
	})
}

func TestAsyncio(t *testing.T) {
	need(t, *python)
	runCases(t, func(_ *testcluster.Cluster, api, input string) string {
		return succeed(t, input, *python, "-EB", *source+"/python/tests/conformance.py", api, "asyncio")
	})
}

func TestNode(t *testing.T) {
	need(t, *modules)
	runCases(t, func(_ *testcluster.Cluster, api, input string) string {
		return succeed(t, input, "env", "NODE_PATH="+*modules, "node", "conformance.js", api)
	}, "lock", "overlap", "increment") // only the client libraries have them
}

// The Python client's own tests start and kill nodes themselves.
func TestPythonUnit(t *testing.T) {
	need(t, *python)
	t.Parallel()
	bin := filepath.Dir(testcluster.Binary(t, "flotilla"))
	cmd := exec.CommandContext(t.Context(), *python, "-IB", "-X", "dev", "-m", "pytest", "-q", "--tb=short",
		"-p", "no:cacheprovider", *source+"/python/tests")
	for _, name := range exemptTests(t, "python") {
		cmd.Args = append(cmd.Args, "--deselect", "tests/"+name)
	}
	cmd.Env = append(os.Environ(), "FLOTILLA_BIN_DIR="+bin, "PATH="+bin+":"+os.Getenv("PATH"),
		"FLOTILLA_TEST_PORT="+strings.TrimSpace(jsonOf(t, testport.Block(t))))
	if output, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("%v:\n%s", err, output)
	}
}

func jsonOf(t *testing.T, v any) string {
	data, err := json.Marshal(v)
	check(t, err)
	return string(data) + "\n"
}

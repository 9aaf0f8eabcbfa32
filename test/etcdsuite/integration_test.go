package etcdsuite

import (
	"context"
	"flag"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

// etcd's integration tests start their members in the test process. TestIntegration copies the
// module, replaces the functions that start and stop members with those of testdata/members.go, and
// runs each test in a process of its own, against a new cluster.

const (
	etcdTests    = "go.etcd.io/etcd/tests/v3"
	failuresFile = "testdata/failures.txt"
	testTimeout  = 3 * time.Minute
	// startedMarker is what testdata/members.go logs for each cluster.
	startedMarker = "started Flotilla nodes"
)

var reuse = flag.Bool("reuse", false, "use the test binaries of the previous run")

// packages returns the packages to run. The others test etcd's embedded server, proxy and v2 store.
func packages() []string {
	return []string{
		"common", "integration", "integration/clientv3", "integration/clientv3/concurrency",
		"integration/clientv3/connectivity", "integration/clientv3/experimental/recipes",
		"integration/clientv3/lease", "integration/clientv3/naming", "integration/clientv3/watch",
	}
}

// internals matches the code of a test that reaches into a member's server, transport or files.
var internals = regexp.MustCompile(
	`\.(Server|ServerClient|GRPCServer|RaftHandler|LogObserver|DataDir|RecordedRequests|AssertAuthority|InjectPartition)\b|\b(embed|gofail)\.[A-Z]|MustNewMember|WithFailpoint|SkipIfNoGoFail`)

// suite is a copy of etcd's tests.
type suite struct {
	dir      string
	expected map[string]string // the difference that explains each failure, by package and test

	mu       sync.Mutex
	outcomes map[string]int
}

func TestIntegration(t *testing.T) {
	s := &suite{
		dir:      filepath.Join(binDir(t), "etcd-suite"),
		expected: readFailures(t), outcomes: map[string]int{},
	}
	if !*reuse {
		s.build(t)
	}
	t.Cleanup(func() {
		for _, outcome := range slices.Sorted(maps.Keys(s.outcomes)) {
			fmt.Printf("%4d %s\n", s.outcomes[outcome], outcome)
		}
	})
	exists := map[string]bool{}
	for _, pkg := range packages() {
		needsInternals := findInternals(t, filepath.Join(s.dir, "tests", pkg))
		list := run(t, filepath.Join(s.dir, "tests", pkg), s.binary(pkg), "-test.list", "^Test")
		for name := range strings.FieldsSeq(list) {
			id := path.Base(pkg) + "." + name
			exists[id] = true
			t.Run(id, func(t *testing.T) {
				if needsInternals(name) {
					s.count("not run: they use the internals of etcd's server")
					t.Skip("uses the internals of etcd's server")
				}
				t.Parallel()
				s.check(t, pkg, name)
			})
		}
	}
	for id := range s.expected {
		if top, _, _ := strings.Cut(id, "/"); !exists[top] {
			t.Errorf("%s lists %s, which does not exist", failuresFile, id)
		}
	}
}

func (s *suite) binary(pkg string) string { return filepath.Join(s.dir, path.Base(pkg)+".test") }

func (s *suite) count(outcome string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.outcomes[outcome]++
}

// readFailures reads the list of expected failures. A line "[difference]" names a row in the table
// of differences from etcd, and the following lines name the tests that fail because of it.
func readFailures(t *testing.T) map[string]string {
	_, table, _ := strings.Cut(readFile(t, root+"/docs/reference/etcd-differences.md"), "\n## What differs from etcd\n")
	table, _, _ = strings.Cut(table, "\n## ")
	expected, difference := map[string]string{}, ""
	for line := range strings.Lines(readFile(t, failuresFile)) {
		switch line = strings.TrimSpace(line); {
		case line == "" || line[0] == '#':
		case line[0] == '[':
			difference = line[1 : len(line)-1]
			if !strings.Contains(table, "\n| "+difference+" |") {
				t.Errorf("%s: %q is not a row of the differences in docs/reference/etcd-differences.md", failuresFile, difference)
			}
		case difference == "":
			t.Errorf("%s: %s has no reason", failuresFile, line)
		default:
			expected[line] = difference
		}
	}
	return expected
}

// build copies etcd's tests, adapts their framework, and compiles them.
func (s *suite) build(t *testing.T) {
	tests := filepath.Join(s.dir, "tests")
	if err := os.RemoveAll(tests); err != nil {
		t.Fatal(err)
	}
	if err := os.CopyFS(tests, os.DirFS(moduleDir(t, ".", "go.mod", etcdTests))); err != nil {
		t.Fatal(err)
	}
	// This file tests a client-side library from a further module.
	if err := os.Remove(tests + "/integration/cache_test.go"); err != nil {
		t.Fatal(err)
	}
	adapt(t, tests)
	modfile := filepath.Join(s.dir, "suite.mod")
	writeFile(t, modfile, readFile(t, "go.mod")+fmt.Sprintf("\nreplace %s => %q\n", etcdTests, tests))
	writeFile(t, filepath.Join(s.dir, "suite.sum"), readFile(t, "go.sum")+readFile(t, tests+"/go.sum"))
	args := []string{
		"test", "-c", "-vet=off", "-ldflags=-s", "-tags=integration", "-mod=mod", "-modfile", modfile,
		"-o", s.dir + "/",
	}
	for _, pkg := range packages() {
		args = append(args, etcdTests+"/"+pkg)
	}
	run(t, ".", "go", args...)
}

// adapt adds testdata/members.go to the framework, and renames the functions that it replaces.
func adapt(t *testing.T, tests string) {
	members := readFile(t, "testdata/members.go")
	framework := filepath.Join(tests, "framework/integration")
	source := readFile(t, framework+"/cluster.go")
	methods := regexp.MustCompile(`(?m)^(func \(\w \*(?:Member|Cluster)\) )(\w+\()`)
	for _, m := range methods.FindAllStringSubmatch(members, -1) {
		if !strings.Contains(source, m[0]) {
			t.Fatalf("etcd's framework has no %s)", m[0])
		}
		source = strings.Replace(source, m[0], m[1]+"replaced"+m[2], 1)
	}
	writeFile(t, framework+"/cluster.go", source)
	writeFile(t, framework+"/members.go", members)

	// Many tests use the server only for what the framework also offers.
	detours := strings.NewReplacer(
		".Server.MemberID()", ".ID()", "].Server.ReadyNotify()", "].ReadyNotify()")
	err := filepath.WalkDir(tests, func(path string, _ fs.DirEntry, err error) error {
		if strings.HasSuffix(path, "_test.go") {
			writeFile(t, path, detours.Replace(readFile(t, path)))
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}

// findInternals returns a function that reports whether a test, or a function of its package that
// it uses, matches internals.
func findInternals(t *testing.T, dir string) func(test string) bool {
	bodies := map[string]string{}
	files, _ := filepath.Glob(dir + "/*.go")
	for _, name := range files {
		source, positions := readFile(t, name), token.NewFileSet()
		file, err := parser.ParseFile(positions, name, source, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		for _, d := range file.Decls {
			if f, ok := d.(*ast.FuncDecl); ok && f.Recv == nil {
				start, end := positions.Position(f.Pos()), positions.Position(f.End())
				bodies[f.Name.Name] = source[start.Offset:end.Offset]
			}
		}
	}
	calls := regexp.MustCompile(`[^.\w](\w+)\(`)
	var uses func(name string, seen map[string]bool) bool
	uses = func(name string, seen map[string]bool) bool {
		if seen[name] {
			return false
		}
		seen[name] = true
		return internals.MatchString(bodies[name]) || slices.ContainsFunc(
			calls.FindAllStringSubmatch(bodies[name], -1), func(m []string) bool { return uses(m[1], seen) })
	}
	return func(test string) bool { return uses(test, map[string]bool{}) }
}

var failLine = regexp.MustCompile(`(?m)^\s*--- FAIL: (\S+)`)

// check runs one test, and compares its failures with the list.
func (s *suite) check(t *testing.T, pkg, name string) {
	ctx, cancel := context.WithTimeout(t.Context(), 2*testTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, s.binary(pkg),
		"-test.v", "-test.run", "^"+name+"$", "-test.timeout", testTimeout.String())
	cmd.Dir = filepath.Join(s.dir, "tests", pkg)
	// A test that crashes leaves its files behind. The short path leaves room for socket names.
	scratch, err := os.MkdirTemp("", "es")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = os.RemoveAll(scratch) }()
	cmd.Env = append(os.Environ(), "FLOTILLA_BIN="+binDir(t), "GOTMPDIR="+scratch)
	output, err := cmd.CombinedOutput()
	prefix, log := path.Base(pkg)+".", string(output)
	logPath := filepath.Join(s.dir, prefix+name+".log")
	writeFile(t, logPath, log)

	failed := failedTests(log, name, err)
	for _, test := range failed {
		if s.expected[prefix+test] == "" && s.expected[prefix+name] == "" {
			t.Errorf("%s failed, and is not in %s: see %s", prefix+test, failuresFile, logPath)
		}
	}
	for id := range s.expected {
		test, ok := strings.CutPrefix(id, prefix)
		hasFailed := slices.Contains(failed, test) || test == name && len(failed) > 0
		if top, _, _ := strings.Cut(test, "/"); ok && top == name && !hasFailed {
			t.Errorf("%s did not fail: remove it from %s", id, failuresFile)
		}
	}
	switch {
	case t.Failed():
		s.count("differ from " + failuresFile)
	case len(failed) > 0:
		s.count("failed, as listed in " + failuresFile)
	case strings.Contains(log, "\n--- SKIP: "+name+" ") || !strings.Contains(log, startedMarker):
		s.count("skipped: they start no cluster, or need one that the adapter cannot provide")
		t.Skip("see ", logPath)
	default:
		s.count("passed")
	}
}

// failedTests returns the innermost tests that failed.
func failedTests(log, name string, exit error) (failed []string) {
	for _, m := range failLine.FindAllStringSubmatch(log, -1) {
		if !strings.Contains(log, "--- FAIL: "+m[1]+"/") {
			failed = append(failed, m[1])
		}
	}
	if exit != nil && len(failed) == 0 && !leakedOnlyCleanups(log) { // a timeout or a crash
		return []string{name}
	}
	return failed
}

// leakedOnlyCleanups reports whether a test passed, and etcd's leak check then found nothing but
// the runtime's own goroutines. The runtime lists those while they run a cleanup function.
func leakedOnlyCleanups(log string) bool {
	_, report, _ := strings.Cut(log, "\nPASS\nUnexpected goroutines running after all test(s).\n")
	stacks := strings.Split(report, " instances of:\n")[1:]
	return len(stacks) > 0 && !slices.ContainsFunc(stacks, func(stack string) bool {
		return !strings.Contains(stack, "runtime.runCleanups()\n")
	})
}

func TestIntegrationIgnoresOnlyTheRuntimesGoroutines(t *testing.T) {
	const (
		report  = "Unexpected goroutines running after all test(s).\n"
		cleanup = "1 instances of:\nruntime.runCleanups()\n\truntime/mcleanup.go:745 +0xd9\n"
		leak    = "2 instances of:\nclientv3.(*lessor).deadlineLoop(...)\n\tlease.go:1 +0x1\n"
	)
	for log, wantFailure := range map[string]bool{
		"\nPASS\n" + report + cleanup:        false,
		"\nPASS\n" + report + cleanup + leak: true,
		"\nPASS\n" + report + leak:           true,
		"\nFAIL\n" + report + cleanup:        true,
		"\nPASS\n":                           true,
	} {
		if failed := failedTests(log, "TestA", &exec.ExitError{}); (len(failed) > 0) != wantFailure {
			t.Errorf("the failures in %q are %q", log, failed)
		}
	}
}

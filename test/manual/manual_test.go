// Package manual runs the README, the tutorial and other pages against real binaries.
//
// Every command in a "console" block runs in a temporary directory, on free ports. Its output must
// match the page, and it must succeed unless the next command is "echo $?". There are three
// exceptions: "make cluster" uses binaries that are already built, other make targets only have to
// exist, and etcdctl, curl, grpcurl and python3 are run only if they are installed. An export
// command applies to all later ones.
//
// The pages for operators take longer, and run only with -manual.long.
package manual

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/testport"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// Each of a node's ports is the sum of the base port, one of these offsets and the node's number.
// The offsets in scripts/cluster for etcd and the public API are too large for a block of test ports.
const (
	httpOffset = 80
	etcdOffset = 40
	apiOffset  = 60
)

// functions defines shell replacements for the commands that cannot run unmodified in the temporary
// directory.
const functions = `
make() {
  grep -q "^$1:" "$REPOSITORY/Makefile" "$REPOSITORY"/test/*.mk || return
  if [[ $1 == cluster ]]; then scripts/cluster up --base-port "$BASE_PORT"; fi
}
go() { command go -C "$REPOSITORY" "$1" -overlay "$PWD/overlay.json" "${@:2}"; }
`

var runLong = flag.Bool("manual.long", false, "also run the pages that take more than a few seconds")

var needTools = flag.Bool("manual.api", false, "also run the API and Python guides, which need curl, grpcurl and python3")

var nodeModules = flag.String("manual.node-modules", "", "also run the TypeScript guide, with the client in this directory")

// long marks a parallel test that runs only with -manual.long.
func long(t *testing.T) {
	t.Helper()
	if !*runLong {
		t.Skip("SKIPPED: -manual.long runs this test")
	}
	t.Parallel()
}

func TestMain(m *testing.M) {
	defer testcluster.RemoveBuilds()
	m.Run()
}

func TestReadme(t *testing.T) {
	t.Parallel()
	s := newSandbox(t)
	s.follow(s.read("README.md"))
}

func TestGoGuide(t *testing.T) {
	t.Parallel()
	s := newSandbox(t)
	page := s.read("docs/guide/client.md")
	programs := blocks(page, "go")
	if len(programs) == 0 || !strings.HasPrefix(programs[0], "package main") ||
		!strings.Contains(page, prompt+"go run ./hello") {
		t.Fatal("the guide's first Go block must be a program, which it runs as ./hello")
	}
	// The overlay adds the program to the module without writing to the repository.
	s.write("main.go", s.ports.Replace(programs[0]))
	s.write("overlay.json", fmt.Sprintf(`{"Replace": {%q: %q}}`,
		filepath.Join(s.repository, "hello", "main.go"), filepath.Join(s.dir, "main.go")))
	s.follow(page)
}

func TestTutorial(t *testing.T) {
	t.Parallel()
	s := newSandbox(t)
	s.follow(s.read("docs/start/tutorial.md"))
}

func TestAPIGuide(t *testing.T) {
	if !*needTools {
		t.Skip("SKIPPED: -manual.api runs this test")
	}
	t.Parallel()
	s := newSandbox(t)
	s.follow(s.read("docs/guide/api.md"))
}

// Each Python block begins with a comment that names its file. python3 must have the client.
func TestPythonGuide(t *testing.T) {
	if !*needTools {
		t.Skip("SKIPPED: -manual.api runs this test")
	}
	t.Parallel()
	s := newSandbox(t)
	page := s.read("docs/guide/python.md")
	for _, program := range blocks(page, "python") {
		name := strings.Fields(program)[1]
		if !regexp.MustCompile(`\$ .*python3 .*` + name).MatchString(page) {
			t.Fatalf("no command runs the example %s", name)
		}
		s.write(name, s.ports.Replace(program))
	}
	s.follow(page)
}

// Each JavaScript block begins with a comment that names its file.
func TestTypeScriptGuide(t *testing.T) {
	if *nodeModules == "" {
		t.Skip("SKIPPED: -manual.node-modules runs this test")
	}
	t.Parallel()
	s := newSandbox(t)
	s.check(os.Symlink(*nodeModules, filepath.Join(s.dir, "node_modules")))
	page := s.read("docs/guide/typescript.md")
	for _, program := range blocks(page, "js") {
		name := strings.Fields(program)[1]
		if !regexp.MustCompile(`(\$ node .*|from "\./)` + name).MatchString(page) {
			t.Fatalf("no command runs the example %s", name)
		}
		s.write(name, s.ports.Replace(program))
	}
	s.follow(page)
}

func TestBackupPage(t *testing.T) {
	long(t)
	s := newSandbox(t)
	s.follow(s.read("docs/operate/backup.md"))
}

// sandbox is a temporary directory with bin/ and scripts/cluster, in which a page's commands run.
type sandbox struct {
	t               *testing.T
	repository, dir string
	env             []string
	ports           *strings.Replacer // maps the page's addresses to the test's
	versions        map[string]string // maps the page's versions to the cluster's
	exitCode        int               // exit code of the previous command
}

func newSandbox(t *testing.T) *sandbox {
	s := &sandbox{t: t, dir: t.TempDir(), versions: map[string]string{}}
	var err error
	s.repository, err = filepath.Abs("../..")
	s.check(err)
	s.check(os.Symlink(filepath.Dir(testcluster.Binary(t, "flotilla")), filepath.Join(s.dir, "bin")))
	script := s.read("scripts/cluster")
	for own, offset := range map[string]int{"base + 160 +": etcdOffset, "base + 240 +": apiOffset} {
		if !strings.Contains(script, own) {
			t.Fatalf("scripts/cluster does not compute any ports with %q", own)
		}
		script = strings.ReplaceAll(script, own, fmt.Sprintf("base + %d +", offset))
	}
	s.write("scripts/cluster", script)

	base := freeBasePort(t)
	var pairs, endpoints []string
	for i := 1; i <= 3; i++ {
		pairs = append(pairs, address(7000+i), address(base+i),
			address(2369+10*i), address(base+etcdOffset+i), address(7240+i), address(base+apiOffset+i))
		endpoints = append(endpoints, address(base+i))
	}
	s.ports = strings.NewReplacer(pairs...)
	s.env = slices.DeleteFunc(os.Environ(), func(v string) bool {
		return strings.HasPrefix(v, "FLOTILLA_") || strings.HasPrefix(v, "ETCDCTL_")
	})
	// With explicit endpoints, no command can fall back to a developer's cluster on port 7001.
	s.env = append(s.env, "FLOTILLA_ENDPOINTS="+strings.Join(endpoints, ","), "CGO_ENABLED=0",
		"no_proxy=127.0.0.1", "REPOSITORY="+s.repository, fmt.Sprint("BASE_PORT=", base))
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(strings.Join(s.run(step{command: "scripts/cluster logs"}), "\n"))
		}
		if out := s.run(step{command: "scripts/cluster wipe"}); s.exitCode != 0 {
			t.Errorf("cannot remove the cluster: %q", out)
		}
	})
	return s
}

func address(port int) string { return fmt.Sprint("127.0.0.1:", port) }

// freeBasePort reserves a block in which all the ports of three nodes are free.
func freeBasePort(t *testing.T) int {
	for {
		base, free := testport.Block(t), true
		for _, offset := range []int{0, etcdOffset, apiOffset, httpOffset} {
			for i := 1; i <= 3; i++ {
				l, err := net.Listen("tcp", address(base+offset+i))
				free = err == nil && l.Close() == nil && free
			}
		}
		if free {
			return base
		}
	}
}

func (s *sandbox) check(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

// read returns a file from the repository.
func (s *sandbox) read(name string) string {
	s.t.Helper()
	data, err := os.ReadFile(filepath.Join(s.repository, name))
	s.check(err)
	return string(data)
}

// write creates a file in the sandbox. It writes from a child process: a fork in a parallel test
// could otherwise inherit the open descriptor, and executing the file would fail with ETXTBSY.
func (s *sandbox) write(name, text string) {
	s.t.Helper()
	cmd := exec.Command("bash", "-c", `mkdir -p "${0%/*}" && cat >"$0" && chmod +x "$0"`,
		filepath.Join(s.dir, name))
	cmd.Stdin = strings.NewReader(text)
	s.check(cmd.Run())
}

// follow runs a page's commands in order, and stops at the first that disagrees with the page.
func (s *sandbox) follow(page string) {
	// The output of these commands may lag, because nodes report their state asynchronously.
	lagging := regexp.MustCompile(`^bin/flotilla (status|ranges ls|etcd ls)$`)
	optional := regexp.MustCompile(`\b(etcdctl|curl|grpcurl|python3)\b`)
	all := steps(s.t, s.ports.Replace(page))
	for i, st := range all {
		program := optional.FindString(st.command)
		if _, err := exec.LookPath(program); program != "" && err != nil {
			if *needTools || program == "etcdctl" && os.Getenv("FLOTILLA_REQUIRE_ETCDCTL") != "" {
				s.t.Fatal(err)
			}
			s.t.Logf("not run, because %s is not installed: %s", program, st.command)
			continue
		}
		if variables, ok := strings.CutPrefix(st.command, "export "); ok {
			s.env = append(s.env, strings.Fields(variables)...)
		}
		mayFail := i+1 < len(all) && all[i+1].command == "echo $?"
		if lagging.MatchString(st.command) {
			wait.NoError(s.t, st.command, func() error { return s.verify(st, mayFail) })
		} else {
			s.check(s.verify(st, mayFail))
		}
	}
	if _, err := os.Stat(filepath.Join(s.dir, ".cluster")); err == nil {
		s.t.Error("the page does not remove its cluster")
	}
}

// verify runs a step and compares the result with the page.
func (s *sandbox) verify(st step, mayFail bool) error {
	st.command = version.ReplaceAllStringFunc(st.command, func(shown string) string {
		if s.versions[shown] == "" {
			s.t.Fatalf("no earlier command printed the version in: %s", st.command)
		}
		return s.versions[shown]
	})
	got := s.run(st)
	shownText, gotText := strings.Join(st.output, "\n"), strings.Join(got, "\n")
	if s.exitCode != 0 && !mayFail || !matches(st.output, got) {
		return fmt.Errorf("$ %s\nexited with %d and printed:\n%s\nbut the page shows:\n%s",
			st.command, s.exitCode, gotText, shownText)
	}
	// If the page shows the same version twice, the two actual outputs must also have the same
	// version.
	actual := regexp.MustCompile(`version (` + version.String() + `)`)
	printed := actual.FindAllStringSubmatch(gotText, -1)
	for i, m := range actual.FindAllStringSubmatch(shownText, len(printed)) {
		if earlier := s.versions[m[1]]; earlier != "" && earlier != printed[i][1] {
			return fmt.Errorf("$ %s\nprinted version %s, want %s", st.command, printed[i][1], earlier)
		}
		s.versions[m[1]] = printed[i][1]
	}
	return nil
}

// run runs a command in bash, records its exit code, and returns its stdout and stderr. It sends
// SIGINT at the line where the page shows Ctrl-C.
func (s *sandbox) run(st step) (output []string) {
	// The timeout catches hangs, but must leave time for "go run" to compile the client.
	ctx, cancel := context.WithTimeout(context.Background(), 2*wait.Timeout)
	defer cancel()
	script := fmt.Sprintf("%s(exit %d)\n%s", functions, s.exitCode, st.command)
	cmd := exec.CommandContext(ctx, "bash", "-c", script)
	cmd.Dir, cmd.Env = s.dir, s.env
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	pipe, err := cmd.StdoutPipe()
	s.check(err)
	cmd.Stderr = cmd.Stdout
	s.check(cmd.Start())
	for scanner := bufio.NewScanner(pipe); scanner.Scan(); {
		output = append(output, scanner.Text())
		if len(output) == slices.Index(st.output, interrupt) {
			output = append(output, interrupt)
			s.check(syscall.Kill(-cmd.Process.Pid, syscall.SIGINT))
		}
	}
	_ = cmd.Wait() // the exit code is -1 after a signal
	s.exitCode = cmd.ProcessState.ExitCode()
	return output
}

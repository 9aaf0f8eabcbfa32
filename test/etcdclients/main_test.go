//go:build clients

package etcdclients

import (
	"bytes"
	"context"
	"flag"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"
)

var (
	bin      = flag.String("bin", "../../bin", "directory containing flotilla-node, etcd and the clients")
	show     = flag.Bool("show", false, "log the transcripts")
	basePort = flag.Int("base-port", 23000, "the first of 100 free ports on loopback")
)

// Port offsets from the base port for each kind of server.
const (
	etcdPorts     = 0
	nodePorts     = 10
	patroniPorts  = 50
	apiServerPort = 90
)

func address(offset int) string { return fmt.Sprint("127.0.0.1:", *basePort+offset) }

// built returns the path of a file that the make target builds.
func built(t *testing.T, name string) string {
	t.Helper()
	path, err := filepath.Abs(filepath.Join(*bin, name))
	if err == nil {
		_, err = os.Stat(path)
	}
	if err != nil {
		t.Fatalf("MISSING: %s, which \"make test-etcd-clients\" builds: %v", name, err)
	}
	return path
}

// need fails the test unless a command succeeds, and logs the version that it prints.
func need(t *testing.T, install string, command ...string) {
	t.Helper()
	out, err := exec.Command(command[0], command[1:]...).CombinedOutput()
	if err != nil {
		t.Fatalf("MISSING: install it with \"%s\". %q: %v\n%s", install, command, err, out)
	}
	t.Logf("%s", bytes.TrimSpace(out))
}

// start runs a server until the test ends. If the test fails, the end of the server's log is shown.
func start(t *testing.T, cmd *exec.Cmd, stop syscall.Signal) *exec.Cmd {
	t.Helper()
	log, err := os.Create(filepath.Join(t.TempDir(), "log"))
	if err != nil {
		t.Fatal(err)
	}
	if cmd.SysProcAttr == nil {
		cmd.SysProcAttr = &syscall.SysProcAttr{}
	}
	cmd.Stdout, cmd.Stderr, cmd.SysProcAttr.Pdeathsig = log, log, stop
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = cmd.Process.Signal(stop)
		_ = cmd.Wait()
		_ = log.Close()
		if text, _ := os.ReadFile(log.Name()); t.Failed() {
			t.Logf("the log of %s ends with:\n%s", cmd, text[max(0, len(text)-2000):])
		}
	})
	return cmd
}

// await polls until the condition holds.
func await(t *testing.T, what string, is func() bool) {
	t.Helper()
	ticker := time.NewTicker(100 * time.Millisecond)
	defer ticker.Stop()
	for end := time.Now().Add(2 * time.Minute); !is(); <-ticker.C {
		if time.Now().After(end) {
			t.Fatalf("timed out waiting until %s", what)
		}
	}
}

// ok reports whether an HTTP GET returns status 200.
func ok(at, path string) bool {
	resp, err := (&http.Client{Timeout: 3 * time.Second}).Get("http://" + at + path)
	if err != nil {
		return false
	}
	_ = resp.Body.Close()
	return resp.StatusCode == http.StatusOK
}

// A store is a running etcd or Flotilla cluster.
type store struct {
	endpoints []string
	processes []*exec.Cmd
}

// endpoint returns the address of the node that joined last, which most likely has to forward
// requests.
func (s *store) endpoint() string { return s.endpoints[len(s.endpoints)-1] }

// startEtcd starts an empty etcd at revision base+1.
func startEtcd(t *testing.T, base int64) *store {
	t.Helper()
	at, peer := address(etcdPorts), "http://"+address(etcdPorts+1)
	cmd := start(t, exec.Command(built(t, "etcd"), "--data-dir", etcdDataAt(t, base), "--name", "n1",
		"--listen-client-urls", "http://"+at, "--advertise-client-urls", "http://"+at,
		"--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer, "--initial-cluster", "n1="+peer,
	), syscall.SIGKILL)
	await(t, "etcd is healthy", func() bool { return ok(at, "/health") })
	return &store{[]string{at}, []*exec.Cmd{cmd}}
}

func startFlotilla(t *testing.T) *store {
	t.Helper()
	s := &store{}
	for i := range 3 {
		at := address(peerPort(i) + 2)
		s.processes = append(s.processes, start(t, flotillaMember(t, i), syscall.SIGKILL))
		s.endpoints = append(s.endpoints, at)
		await(t, "a node is healthy", func() bool { return ok(at, "/health") })
	}
	return s
}

func (s *store) kill(i int) {
	_ = s.processes[i].Process.Kill()
	_ = s.processes[i].Wait()
}

func (s *store) restart(t *testing.T, i int) {
	t.Helper()
	old := s.processes[i]
	cmd := exec.Command(old.Args[0], old.Args[1:]...)
	cmd.SysProcAttr, cmd.Env = old.SysProcAttr, old.Env
	s.processes[i] = start(t, cmd, syscall.SIGKILL)
	await(t, "the node is healthy again", func() bool { return ok(s.endpoints[i], "/health") })
}

// script runs a client script in a temporary directory and returns its output.
func script(t *testing.T, env []string, program, file string, args ...string) string {
	t.Helper()
	file, err := filepath.Abs(filepath.Join("testdata", file))
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, program, append([]string{file}, args...)...)
	cmd.Dir, cmd.Env, cmd.WaitDelay = t.TempDir(), append(os.Environ(), env...), time.Second
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%s: %v\n%s", cmd, err, out)
	}
	return string(out)
}

// variable matches output that also differs between two etcd clusters: IDs, addresses, times, sizes
// and hashes.
var variable = regexp.MustCompile(`127\.0\.0\.1:\d+|\b[0-9a-f]{12,20}\b|` +
	`(?i:(cluster|member)_?id|raft_?(term|index|applied_?index)|db_?size\w*|\bhash|leader)"? ?: ?"?\d+"?`)

// compare runs a client against both stores and compares the transcripts. A transcript is a list of
// steps, each starting with a line "$ command". Steps must be equal, except for the differences in
// known, which docs/reference/etcd-differences.md documents. If a step starts with a key in known, Flotilla's
// output must contain that key's value. Both stores start at revision base+1.
func compare(t *testing.T, base int64, known map[string]string, client func(endpoint string) string) {
	t.Helper()
	steps := func(s *store) []string {
		text := "\n" + client(s.endpoint())
		if *show {
			t.Log(text)
		}
		return strings.Split(variable.ReplaceAllString(text, "_"), "\n$ ")
	}
	theirs, ours := steps(startEtcd(t, base)), steps(startFlotillaAt(t, base))
	if len(theirs) != len(ours) {
		t.Errorf("%d steps against etcd, %d against Flotilla", len(theirs), len(ours))
	}
	reported := 0
	for i := range min(len(theirs), len(ours)) {
		same := theirs[i] == ours[i]
		for step, answer := range known {
			if strings.HasPrefix(ours[i], step) {
				same = strings.Contains(ours[i], answer)
			}
		}
		if !same && reported < maxReported {
			reported++
			t.Errorf("step %d\n--- etcd\n%.1500s\n--- Flotilla\n%.1500s", i, theirs[i], ours[i])
		}
	}
	t.Logf("%d steps", len(ours)-1)
}

// maxReported limits the number of differences shown, because the first difference may cause all
// the later ones.
const maxReported = 40

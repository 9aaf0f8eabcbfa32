package process

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// demoHome is an installation of the binaries and a temporary directory, for an unprivileged user.
type demoHome struct {
	t        *testing.T
	bin, tmp string
}

func newDemoHome(t *testing.T, binaries ...string) *demoHome {
	return newDemoHomeFrom(t, filepath.Dir(testcluster.Binary(t, "flotilla")), binaries...)
}

func newDemoHomeFrom(t *testing.T, dir string, binaries ...string) *demoHome {
	root, err := os.MkdirTemp("", "flotilla-home-") // other users cannot enter t.TempDir
	h := &demoHome{t, filepath.Join(root, "bin"), filepath.Join(root, "tmp")}
	t.Cleanup(func() { _ = os.RemoveAll(root) })
	err = errors.Join(err, os.Mkdir(h.bin, 0o755), os.Mkdir(h.tmp, 0o755),
		os.Chmod(root, 0o755), os.Chmod(h.bin, 0o755), os.Chmod(h.tmp, 0o777))
	for _, name := range binaries {
		data, readErr := os.ReadFile(filepath.Join(dir, name))
		syscall.ForkLock.RLock() // a forked child with the file open would make it "busy"
		err = errors.Join(err, readErr, os.WriteFile(filepath.Join(h.bin, name), data, 0o755))
		syscall.ForkLock.RUnlock()
	}
	if err != nil {
		t.Fatal(err)
	}
	return h
}

func (h *demoHome) command(env ...string) *exec.Cmd {
	cmd := exec.Command(filepath.Join(h.bin, "flotilla"), "demo", "--no-open", "-o", "json")
	cmd.Dir, cmd.SysProcAttr = h.tmp, testcluster.DieWithParent()
	cmd.Env = append(env, "TMPDIR="+h.tmp, "HOME="+h.bin, "PATH=")
	if os.Getuid() == 0 {
		const nobody = 65534
		cmd.SysProcAttr.Credential = &syscall.Credential{Uid: nobody, Gid: nobody}
	}
	return cmd
}

type runningDemo struct {
	Endpoints []string
	Data, URL string
	Seconds   float64

	cmd    *exec.Cmd
	stdout io.Closer
}

func (h *demoHome) start(env ...string) *runningDemo {
	h.t.Helper()
	d := &runningDemo{cmd: h.command(env...)}
	var stderr strings.Builder
	d.cmd.Stderr = &stderr
	stdout, err := d.cmd.StdoutPipe()
	if err = errors.Join(err, d.cmd.Start()); err != nil {
		h.t.Fatal(err)
	}
	h.t.Cleanup(func() { _ = d.cmd.Process.Kill(); _ = d.cmd.Wait() })
	lines := json.NewDecoder(stdout)
	if err := errors.Join(lines.Decode(d), lines.Decode(d)); err != nil {
		_ = d.cmd.Wait()
		h.t.Fatalf("the demo did not start: %v\n%s", err, &stderr)
	}
	h.t.Logf("ready after %.1f s", d.Seconds)
	d.stdout = stdout
	return d
}

// nodes returns the processes that use the demo's directory.
func (d *runningDemo) nodes() (pids []int) {
	files, _ := filepath.Glob("/proc/[0-9]*/cmdline")
	for _, f := range files {
		if line, _ := os.ReadFile(f); strings.Contains(string(line), "--data="+d.Data+"/") {
			pid, _ := strconv.Atoi(filepath.Base(filepath.Dir(f)))
			pids = append(pids, pid)
		}
	}
	return pids
}

// pauseOne checks that five nodes run, and pauses one of them.
func (d *runningDemo) pauseOne(t *testing.T) {
	t.Helper()
	pids := d.nodes()
	if len(pids) != 5 {
		t.Fatalf("%d nodes are running, want 5", len(pids))
	}
	_ = syscall.Kill(pids[0], syscall.SIGSTOP)
}

func (d *runningDemo) expectCleanExit(t *testing.T) {
	t.Helper()
	defer time.AfterFunc(wait.Timeout, func() { _ = d.cmd.Process.Kill() }).Stop()
	if err := d.cmd.Wait(); err != nil {
		t.Errorf("the demo ended with %v:\n%s", err, d.cmd.Stderr)
	}
	if _, err := os.Stat(d.Data); err == nil || len(d.nodes()) > 0 {
		t.Errorf("left behind: directory %t, nodes %v", err == nil, d.nodes())
	}
}

func TestDemoIsReadyAndIgnoresOtherClusters(t *testing.T) {
	long(t)
	real, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer real.Close()
	go func() {
		if _, err := real.Accept(); err == nil {
			t.Error("the demo contacted the cluster in its environment")
		}
	}()
	h := newDemoHome(t, "flotilla", "flotilla-node")
	d := h.start(fmt.Sprint("FLOTILLA_ENDPOINTS=", real.Addr()), fmt.Sprint("FLOTILLA_JOIN=", real.Addr()),
		"FLOTILLA_CERTS=/missing", "FLOTILLA_TOKEN=bad", "FLOTILLA_CONTEXT=missing", "FLOTILLA_TIMEOUT=bad")
	for command, want := range map[string]string{
		"health": "healthy", "kv get config/feature-flags": "rollout_percent", "etcd ls": "default",
	} {
		args := append(strings.Fields(command), "--endpoints", strings.Join(d.Endpoints, ","))
		r := testcluster.Run(t, "", testcluster.Binary(t, "flotilla"), args...)
		if r.Code != 0 || !strings.Contains(r.Stdout+r.Stderr, want) {
			t.Errorf("flotilla %s: exit %d, want %q:\n%s%s", command, r.Code, want, r.Stdout, r.Stderr)
		}
	}
	d.pauseOne(t)
	_ = d.stdout.Close()
	d.expectCleanExit(t)
}

func TestDemoCleansUpOnSignals(t *testing.T) {
	long(t)
	h := newDemoHome(t, "flotilla", "flotilla-node")
	// Under nohup, the demo would inherit an ignored SIGHUP. It does not inherit a caught one.
	if signal.Ignored(syscall.SIGHUP) {
		signal.Notify(make(chan os.Signal, 1), syscall.SIGHUP)
	}
	for _, s := range []syscall.Signal{syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP} {
		d := h.start()
		d.pauseOne(t)
		_ = d.cmd.Process.Signal(s)
		d.expectCleanExit(t)
	}
}

func TestDemoRemovesWhatAKilledDemoLeft(t *testing.T) {
	long(t)
	h := newDemoHome(t, "flotilla", "flotilla-node")
	live, killed := h.start(), h.start()
	killed.pauseOne(t)
	_ = killed.cmd.Process.Kill()
	wait.For(t, "the death of its nodes", func() bool { return len(killed.nodes()) == 0 })
	_ = killed.cmd.Wait()
	h.start()
	if _, err := os.Stat(killed.Data); err == nil {
		t.Error("the killed demo's directory still exists")
	}
	if _, err := os.Stat(filepath.Join(live.Data, "n1")); err != nil {
		t.Errorf("the running demo lost its data: %v", err)
	}
}

func TestDemoNamesTheMissingBinary(t *testing.T) {
	long(t)
	h := newDemoHome(t, "flotilla")
	out, err := h.command().CombinedOutput()
	if left, _ := os.ReadDir(h.tmp); err == nil || len(left) > 0 ||
		!strings.Contains(string(out), "cannot find flotilla-node in "+h.bin) {
		t.Errorf("error %v, %d files left, output:\n%s", err, len(left), out)
	}
}

package nodecmd

import (
	"errors"
	"io"
	"os"
	"os/exec"
	"syscall"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// TestNodeSurvivesClosedOutput closes the node's stdout and stderr pipe and sends SIGHUP, as
// closing a terminal does.
func TestNodeSurvivesClosedOutput(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1)
	p := c.nodes[0]
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	p.cmd = exec.Command(testBinary(), append(p.args, "--log-level", "debug")...)
	p.cmd.Env = append(os.Environ(), asNode+"=1")
	p.cmd.Stdout, p.cmd.Stderr, p.cmd.SysProcAttr = w, w, dieWithTest()
	if err := p.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	_ = w.Close()
	if _, err := io.ReadAtLeast(r, make([]byte, 1), 1); err != nil {
		t.Fatal(err)
	}
	_ = r.Close() // further writes hit a broken pipe
	_ = p.cmd.Process.Signal(syscall.SIGHUP)
	if got := c.do(put("k", "v", 1), 1); got.Code != kv.CodeOK {
		t.Fatalf("put: %v %s", got.Code, got.Message)
	}
	_ = p.cmd.Process.Signal(syscall.SIGHUP)
	if got := c.do(get("k"), 1); string(got.Value) != "v" {
		t.Fatalf("get: %v %q", got.Code, got.Value)
	}
	if code := c.stop(1); code != 0 {
		t.Fatalf("exit code %d", code)
	}
}

// TestNodeSurvivesBlockedOutput leaves the pipe open and full.
func TestNodeSurvivesBlockedOutput(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1)
	p := c.nodes[0]
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	defer w.Close()
	fill(t, w)
	p.cmd = exec.Command(testBinary(), append(p.args, "--log-level", "debug")...)
	p.cmd.Env = append(os.Environ(), asNode+"=1")
	p.cmd.Stdout, p.cmd.Stderr, p.cmd.SysProcAttr = w, w, dieWithTest()
	if err := p.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	if got := c.do(put("k", "v", 1), 1); got.Code != kv.CodeOK {
		t.Fatalf("put: %v %s", got.Code, got.Message)
	}
}

// fill writes until the pipe is full.
func fill(t *testing.T, w *os.File) {
	t.Helper()
	for {
		_ = w.SetWriteDeadline(time.Now().Add(50 * time.Millisecond))
		if _, err := w.Write(make([]byte, 4096)); errors.Is(err, os.ErrDeadlineExceeded) {
			return
		} else if err != nil {
			t.Fatal(err)
		}
	}
}

package testcluster

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/test/wait"
)

const (
	logPollInterval = 10 * time.Millisecond
	shownLogLines   = 60
)

// Node is one server process. Changes to its fields take effect at the next Start.
type Node struct {
	T             testing.TB
	ID            int
	Listen, HTTP  string
	Data, LogPath string
	Flags         []string
	Wrapper       []string  // command prefix, for example to enter a network namespace
	Executable    string    // empty for the flotilla-node of this tree
	Env           []string  // added to this process's environment
	Cmd           *exec.Cmd // nil while the node is down
}

// Start starts the process without waiting for it to serve. The process is killed when its parent
// exits.
func (n *Node) Start() {
	n.T.Helper()
	log, err := os.OpenFile(n.LogPath, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		n.T.Fatal(err)
	}
	defer func() { _ = log.Close() }()
	if n.Executable == "" {
		n.Executable = Binary(n.T, "flotilla-node")
	}
	line := slices.Concat(n.Wrapper, []string{n.Executable}, n.Flags)
	cmd := exec.Command(line[0], line[1:]...)
	cmd.Env = append(os.Environ(), n.Env...)
	// This saves two seconds for each cluster. Earlier releases would reject it as a flag.
	if _, err := os.Stat(n.Data); err != nil && slices.Contains(n.Flags, "--init") {
		cmd.Env = append(cmd.Env, "FLOTILLA_FORCE_INIT=true")
	}
	cmd.Stdout, cmd.Stderr = log, log
	cmd.SysProcAttr = DieWithParent()
	if err := cmd.Start(); err != nil {
		n.T.Fatal(err)
	}
	n.Cmd = cmd
}

// Kill sends SIGKILL and waits for the process to exit.
func (n *Node) Kill() {
	if n.Cmd != nil {
		_ = n.Cmd.Process.Kill()
		_ = n.Cmd.Wait()
		n.Cmd = nil
	}
}

// Stop sends SIGTERM and waits for the node to transfer leadership of its ranges and exit with code
// 0.
func (n *Node) Stop() error {
	if err := n.Cmd.Process.Signal(syscall.SIGTERM); err != nil {
		return err
	}
	err := n.Cmd.Wait()
	n.Cmd = nil
	return err
}

// Signal sends a signal to the running process. For SIGSTOP it waits like Pause.
func (n *Node) Signal(s syscall.Signal) {
	if s == syscall.SIGSTOP {
		Pause(n)
		return
	}
	_ = n.Cmd.Process.Signal(s)
}

// Pause sends SIGSTOP to all the nodes, and then waits until all their threads have stopped. The
// signal takes effect asynchronously: until then a node can serve requests and write to its disk.
func Pause(nodes ...*Node) {
	for _, n := range nodes {
		_ = n.Cmd.Process.Signal(syscall.SIGSTOP)
	}
	for _, n := range nodes {
		wait.For(n.T, fmt.Sprintf("all threads of node %d to stop", n.ID), n.isStopped)
	}
}

// isStopped reports whether every thread is stopped or has exited. A thread that is blocked on disk
// I/O does not count as stopped, because its system call can still change a file.
func (n *Node) isStopped() bool {
	threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/stat", n.Cmd.Process.Pid))
	for _, name := range threads {
		stat, _ := os.ReadFile(name) // empty if the thread has exited
		// The state follows the command's name in parentheses: see proc_pid_stat(5).
		fields := bytes.Fields(stat[bytes.LastIndexByte(stat, ')')+1:])
		if len(fields) > 0 && !bytes.ContainsAny(fields[0], "TtZX") {
			return false
		}
	}
	return true
}

// AwaitJoined waits until a new node has joined the cluster with the node ID n.ID.
func (n *Node) AwaitJoined() {
	n.T.Helper()
	n.AwaitLog(fmt.Sprintf("node n%d ready", n.ID), wait.Timeout)
}

// AwaitLog waits until the node's log contains text.
func (n *Node) AwaitLog(text string, timeout time.Duration) {
	n.T.Helper()
	for end := time.Now().Add(timeout); !strings.Contains(n.log(), text); {
		if time.Now().After(end) || n.T.Context().Err() != nil {
			n.T.Fatalf("node %d did not log %q", n.ID, text)
		}
		time.Sleep(logPollInterval)
	}
}

// AwaitExit waits until the process exits on its own, and returns its log.
func (n *Node) AwaitExit(timeout time.Duration) string {
	n.T.Helper()
	deadline := time.AfterFunc(timeout, func() { n.Signal(syscall.SIGKILL) })
	_ = n.Cmd.Wait()
	if !deadline.Stop() {
		n.T.Fatalf("node %d was still running after %v", n.ID, timeout)
	}
	n.Cmd = nil
	return n.log()
}

func (n *Node) log() string {
	data, _ := os.ReadFile(n.LogPath)
	return string(data)
}

// ShowLog writes the end of the node's log to the test log.
func (n *Node) ShowLog() {
	lines := strings.Split(n.log(), "\n")
	n.T.Logf("log of node %d:\n%s", n.ID, strings.Join(lines[max(0, len(lines)-shownLogLines):], "\n"))
}

// Metric returns the value of a metric. The name must include any labels.
func (n *Node) Metric(name string) (float64, error) {
	resp, err := (&http.Client{Timeout: wait.Timeout}).Get("http://" + n.HTTP + "/metrics")
	if err != nil {
		return 0, err
	}
	defer func() { _ = resp.Body.Close() }()
	page, err := io.ReadAll(resp.Body)
	if err != nil {
		return 0, err
	}
	for line := range strings.Lines(string(page)) {
		if text, ok := strings.CutPrefix(line, name+" "); ok {
			return strconv.ParseFloat(strings.TrimSpace(text), 64)
		}
	}
	return 0, fmt.Errorf("node %d has no metric %s", n.ID, name)
}

// Package testcluster runs clusters of real flotilla-node processes on Linux, for the process tests
// and the benchmarks. When a test ends, its nodes are killed; if it failed, their logs are shown.
package testcluster

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/test/testport"
)

const (
	startTimeout   = 90 * time.Second
	commandTimeout = 2 * time.Minute
)

// Cluster is a set of nodes.
type Cluster struct {
	T       testing.TB
	Nodes   []*Node
	Bin     string   // directory of the binaries; empty to build them from this tree
	Wrapper []string // command prefix for CLI commands
}

// Add adds a node on free loopback ports without starting it. The first node bootstraps the cluster
// and the others join it.
func (c *Cluster) Add(flags ...string) *Node {
	c.T.Helper()
	addresses, dir := testport.Draw(c.T, 2), c.T.TempDir()
	n := &Node{
		T: c.T, ID: len(c.Nodes) + 1, Listen: addresses[0], HTTP: addresses[1],
		Data: filepath.Join(dir, "data"), LogPath: filepath.Join(dir, "log"),
	}
	if c.Bin != "" {
		n.Executable = c.Binary("flotilla-node")
	}
	join := []string{"--init"}
	if len(c.Nodes) > 0 {
		join = []string{"--join", c.Nodes[0].Listen}
	}
	n.Flags = slices.Concat(
		[]string{"start", "--listen", n.Listen, "--http", n.HTTP, "--data", n.Data}, join, flags)
	c.Nodes = append(c.Nodes, n)
	return n
}

// StartAll starts the nodes and waits until the cluster is healthy. New nodes join one at a time,
// so that the ID that the cluster assigns to each matches Node.ID.
func (c *Cluster) StartAll() {
	c.T.Helper()
	c.KillOnCleanup()
	for _, n := range c.Nodes {
		_, err := os.Stat(n.Data)
		n.Start()
		if errors.Is(err, fs.ErrNotExist) {
			n.AwaitJoined()
		}
	}
	c.AwaitHealthy(startTimeout)
}

// KillOnCleanup kills the nodes when the test ends. StartAll calls it.
func (c *Cluster) KillOnCleanup() {
	c.T.Cleanup(func() {
		// A node that has exited usually explains a failure, and long outputs get truncated.
		var stopped, others []*Node
		for _, n := range c.Nodes {
			if n.Cmd != nil && n.isStopped() {
				stopped = append(stopped, n)
			} else {
				others = append(others, n)
			}
		}
		for _, n := range slices.Concat(stopped, others) {
			n.Kill()
			if c.T.Failed() {
				n.ShowLog()
			}
		}
	})
}

// AwaitHealthy waits until every range has all its replicas and a leader, and restarted nodes have
// caught up.
func (c *Cluster) AwaitHealthy(timeout time.Duration) {
	c.T.Helper()
	if r := c.Flotilla("health", "--wait", timeout.String()); r.Code != 0 || r.Stderr != "" {
		c.T.Fatalf("cluster not healthy after %s (exit %d):\n%s%s", timeout, r.Code, r.Stdout, r.Stderr)
	}
}

// Endpoints returns the nodes' client addresses.
func (c *Cluster) Endpoints() (addresses []string) {
	for _, n := range c.Nodes {
		addresses = append(addresses, n.Listen)
	}
	return addresses
}

// Open opens a client, by default with all endpoints, and closes it when the test ends.
func (c *Cluster) Open(endpoints ...string) *client.Client {
	c.T.Helper()
	if len(endpoints) == 0 {
		endpoints = c.Endpoints()
	}
	cl, err := client.Open(c.T.Context(), endpoints)
	if err != nil {
		c.T.Fatal(err)
	}
	c.T.Cleanup(func() { _ = cl.Close() })
	return cl
}

// Usage returns the total CPU time and resident memory of the running nodes.
func (c *Cluster) Usage() (cpu time.Duration, bytes int) {
	// Field numbers and the clock tick are those of proc_pid_stat(5).
	const userTicks, systemTicks, residentPages, tick = 14, 15, 24, 10 * time.Millisecond
	for _, n := range c.Nodes {
		if n.Cmd == nil {
			continue
		}
		stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", n.Cmd.Process.Pid))
		if err != nil {
			c.T.Fatal(err)
		}
		field := func(number int) int {
			value, _ := strconv.Atoi(strings.Fields(string(stat))[number-1])
			return value
		}
		cpu += time.Duration(field(userTicks)+field(systemTicks)) * tick
		bytes += field(residentPages) * os.Getpagesize()
	}
	return cpu, bytes
}

// Binary returns the path of one of the cluster's binaries.
func (c *Cluster) Binary(name string) string {
	if c.Bin == "" {
		return Binary(c.T, name)
	}
	return filepath.Join(c.Bin, name)
}

// Flotilla runs the CLI against the cluster.
func (c *Cluster) Flotilla(args ...string) Result {
	c.T.Helper()
	return c.FlotillaInput("", args...)
}

// FlotillaInput is like Flotilla, with standard input.
func (c *Cluster) FlotillaInput(input string, args ...string) Result {
	c.T.Helper()
	return c.Run(input, "flotilla",
		append([]string{"--endpoints", strings.Join(c.Endpoints(), ",")}, args...)...)
}

// Run runs one of the cluster's binaries under its Wrapper.
func (c *Cluster) Run(input, binary string, args ...string) Result {
	c.T.Helper()
	line := slices.Concat(c.Wrapper, []string{c.Binary(binary)}, args)
	return Run(c.T, input, line[0], line[1:]...)
}

// Result is the output and exit code of a command.
type Result struct {
	Stdout, Stderr string
	Code           int
}

// Run runs a command to completion. It fails the test if the command cannot start, is killed by a
// signal, or takes more than two minutes.
func Run(t testing.TB, input, name string, args ...string) Result {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), commandTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, name, args...)
	if _, test := t.(*testing.T); test && filepath.Base(name) == "flotilla" {
		// Garbage collection takes a third of the CPU time of a short command.
		cmd.Env = append(os.Environ(), "GOGC=400")
	}
	var stdout, stderr strings.Builder
	cmd.Stdin, cmd.Stdout, cmd.Stderr = strings.NewReader(input), &stdout, &stderr
	err := cmd.Run()
	r := Result{Stdout: stdout.String(), Stderr: stderr.String(), Code: cmd.ProcessState.ExitCode()}
	if err != nil && r.Code < 0 {
		t.Fatalf("%s %v: %v\n%s", name, args, err, r.Stderr)
	}
	return r
}

// ExpectLine checks the exit code, and that standard error is one line that contains all words.
func (r Result) ExpectLine(t testing.TB, code int, words ...string) {
	t.Helper()
	// A node also warns if this machine's disk happens to be nine tenths full.
	lines := slices.DeleteFunc(slices.Collect(strings.Lines(r.Stderr)), func(line string) bool {
		return strings.Contains(line, `msg="disk space is running low"`)
	})
	line := strings.TrimSuffix(strings.Join(lines, ""), "\n")
	if r.Code != code || line == "" || strings.Contains(line, "\n") {
		t.Errorf("exit %d, want %d with one line on stderr:\n%s", r.Code, code, r.Stderr)
	}
	for _, w := range words {
		if !strings.Contains(line, w) {
			t.Errorf("the error does not contain %q:\n%s", w, r.Stderr)
		}
	}
}

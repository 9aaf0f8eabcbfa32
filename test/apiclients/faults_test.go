package apiclients

import (
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/testport"
)

// startThree starts three nodes, and returns the addresses of their APIs.
func startThree(t *testing.T, splitAt string) (*testcluster.Cluster, []string) {
	c, apis := &testcluster.Cluster{T: t}, testport.Draw(t, 3)
	for _, api := range apis {
		c.Add("--api", api)
	}
	c.StartAll()
	if r := c.Flotilla("ranges", "split", "--at", splitAt); r.Code != 0 {
		t.Fatal(r.Stderr)
	}
	return c, apis
}

// startProcess runs a program until the test ends, and shows its output if the test fails.
func startProcess(t *testing.T, env []string, program string, args ...string) *testcluster.Node {
	p := &testcluster.Node{
		T: t, Executable: program, Flags: args, Env: env, LogPath: filepath.Join(t.TempDir(), "log"),
	}
	p.Start()
	t.Cleanup(func() {
		if p.Kill(); t.Failed() {
			p.ShowLog()
		}
	})
	return p
}

// breakEachNode freezes, kills and restarts one node after another. Each fault lasts until progress
// returns.
func breakEachNode(c *testcluster.Cluster, progress func()) {
	progress()
	for _, n := range c.Nodes {
		n.Signal(syscall.SIGSTOP)
		progress()
		n.Signal(syscall.SIGCONT)
		c.AwaitHealthy(time.Minute)
		progress()
		n.Kill()
		progress()
		n.Start()
		c.AwaitHealthy(time.Minute)
	}
}

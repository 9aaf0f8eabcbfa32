package process

import (
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/test/wait"
)

// restartAs restarts a node with a binary, or with the current one if that is "".
func (c *cluster) restartAs(p *process, executable string) {
	c.T.Helper()
	if err := p.Stop(); err != nil {
		c.T.Errorf("node %d: %v", p.ID, err)
	}
	p.Executable = executable
	p.Start()
	c.AwaitHealthy(90 * time.Second)
}

// Refused requests, and work that the old release could do too, leave a rollback possible.
func TestOnlyFinalizingOrANewFeatureLocksOutARelease(t *testing.T) {
	long(t)
	old := filepath.Join(releasedPrograms(t, secondRelease), "flotilla-node")
	c := newCluster(t, 3, "--gc-window", "5s")
	for _, p := range c.Nodes {
		p.Executable = old
	}
	c.StartAll()
	expect := func(succeeds bool, line, want string) {
		t.Helper()
		r := c.Flotilla(strings.Fields(line)...)
		if (r.Code == 0) != succeeds || !strings.Contains(r.Stdout+r.Stderr, want) {
			t.Fatalf("%s: exit code %d, want %q in:\n%s%s", line, r.Code, want, r.Stdout, r.Stderr)
		}
	}
	c.restartAs(c.Nodes[0], "")
	c.restartAs(c.Nodes[1], "")
	c.eventually("placement", "pause")
	c.eventually("ranges", "transfer", "r2", "n1")
	expect(false, "kv put k v --ttl 1h --timeout 2s", "upgrade")
	expect(false, "upgrade finalize", "upgrade every node first")
	c.eventually("placement", "resume")
	c.restartAs(c.Nodes[2], "")

	expect(false, "kv cas k v --if-exists --ttl 1h", "")
	c.eventually("etcd", "create", "orders", "--quota", "1GiB")
	expect(true, "etcd rm orders", "")
	time.Sleep(3 * time.Second) // several rounds of maintenance and reports
	expect(true, "status", "go back to release 0.2.0")
	c.restartAs(c.Nodes[2], old)
	c.restartAs(c.Nodes[2], "")

	expect(true, "ranges ls", "orders")
	for range 2 {
		expect(true, "upgrade finalize", "before 0.7.0")
	}
	expect(true, "status", "before 0.7.0")
	wait.For(t, "the removed keyspace's range to be merged", func() bool {
		time.Sleep(500 * time.Millisecond)
		r := c.Flotilla("ranges", "ls")
		return r.Code == 0 && !strings.Contains(r.Stdout, "orders")
	})
}

func TestAModeLocksOutAReleaseOnlyWithConsent(t *testing.T) {
	long(t)
	old := filepath.Join(releasedPrograms(t, fourthRelease), "flotilla-node")
	c := newCluster(t, 1)
	c.Nodes[0].Executable = old
	c.StartAll()
	c.wantCode(0, "kv", "put", "k", "old")
	c.restartAs(c.Nodes[0], "")
	c.wantCode(0, "mode", "read-write")
	wait.For(t, "the node to report its release, and the command to ask for consent", func() bool {
		return strings.Contains(c.Flotilla("mode", "read-only").Stderr, "--yes")
	})
	c.restartAs(c.Nodes[0], old)
	c.restartAs(c.Nodes[0], "")

	c.eventually("mode", "read-only", "--yes")
	wantWords(t, c.wantCode(0, "kv", "get", "k"), "old")
	c.awaitOutput("status", "go back to release 0.5.0")
}

// Only a quota, or finalizing, ends the way back to 0.5.0.
func TestStatusOffersNoRollbackToTheRunningRelease(t *testing.T) {
	long(t)
	old := filepath.Join(releasedPrograms(t, fifthRelease), "flotilla-node")
	c := newCluster(t, 1)
	c.Nodes[0].Executable = old
	c.StartAll()
	c.restartAs(c.Nodes[0], "")
	c.wantCode(0, "kv", "put", "k", "new")
	c.awaitOutput("status", "can go back to release 0.5.0")

	c.restartAs(c.Nodes[0], old)
	wantWords(t, c.wantCode(0, "kv", "get", "k"), "new")
	c.awaitOutput("status", "cannot go back to a release before 0.5.0")
}

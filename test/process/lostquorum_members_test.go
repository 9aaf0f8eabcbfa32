package process

import (
	"regexp"
	"testing"
)

// n1 is the only survivor with a replica of range 1, and knows nothing of n4 and n5, on which
// range 2 still has a quorum.
func TestRecoverFindsNodesThatJoinedWhileTheSurvivorWasDown(t *testing.T) {
	long(t)
	c := newCluster(t, 3)
	c.StartAll()
	c.eventually("placement", "pause")
	c.eventually("kv", "put", "k", "old")
	c.Nodes[0].Kill()
	for range 2 {
		n := c.Add()
		n.Flags[len(n.Flags)-1] = c.Nodes[1].Listen
		n.Start()
		n.AwaitJoined()
	}
	c.eventually("ranges", "relocate", "r2", "n4", "n5", "n2")
	c.eventually("kv", "put", "k", "new")
	c.Nodes[1].Kill()
	c.Nodes[2].Kill()
	c.Nodes[0].Start()
	via := func(node int, args ...string) string {
		t.Helper()
		r := c.Run("", "flotilla", append([]string{"--endpoints", c.Nodes[node-1].Listen}, args...)...)
		if r.Code != 0 {
			t.Fatalf("through n%d, %v exited with %d:\n%s%s", node, args, r.Code, r.Stdout, r.Stderr)
		}
		return r.Stdout
	}
	command := []string{"recover", "--gone", "n2,n3", "--no-backup", "--save", t.TempDir()}
	c.eventually(command...) // with all endpoints
	plan := via(1, command...)
	wantWords(t, plan, "Surveyed nodes: n1, n4, n5.", "Spans without a quorum: 1,")
	id := regexp.MustCompile(`--apply (\w+)`).FindStringSubmatch(plan)[1]
	wantWords(t, via(1, append(command, "--apply", id)...), "n2 and n3 decommissioned")
	wantWords(t, via(1, "kv", "get", "k"), "new")
	via(1, "kv", "put", "k", "newest")
	wantWords(t, via(4, "kv", "get", "k"), "newest")
	c.awaitOutput("status", "3 of 3 nodes")

	next := c.Add()
	next.ID = 106
	next.Start()
	next.AwaitJoined()
}

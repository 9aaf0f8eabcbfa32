package process

import (
	"fmt"
	"strings"
	"syscall"
	"testing"
)

// Follows docs/operate/diagnose.md on events and load, through a failover and a lost quorum.
func TestEventsAndLoadThroughTheCLI(t *testing.T) {
	long(t)
	c := startCluster(t, 3)
	run := func(line string) {
		t.Helper()
		if r := c.Flotilla(strings.Fields(line)...); r.Code != 0 {
			t.Fatalf("%s: exit code %d: %s", line, r.Code, r.Stderr)
		}
	}
	expect := func(line string, wants ...string) {
		t.Helper()
		var text string
		c.poll(line, func() error {
			r := c.Flotilla(strings.Fields(line)...)
			text = r.Stdout + r.Stderr
			for _, want := range wants {
				if r.Code != 0 || !strings.Contains(text, want) {
					return fmt.Errorf("exit code %d, want %q in:\n%s", r.Code, want, text)
				}
			}
			return nil
		})
		t.Logf("flotilla %s\n%s", line, text)
	}
	for _, line := range []string{
		"ranges split --at m\x1b[2J", "put x/1 v", "put x/2 v", "etcd create orders", "etcd rm orders",
		"ranges transfer r2 n3",
	} {
		run(line)
	}
	expect("events", "n2 started", `r2 split into r2 and r`, `at "m\x1b[2J"`, "requested a split",
		"keyspace orders was created", "removal of keyspace orders", "added a replica on n3")
	expect("hot --ranges", `"m\x1b[2J" to ∞`, "etcd orders")

	c.Nodes[2].Signal(syscall.SIGSTOP)
	expect("events --kind elections,node --node n3", "cannot hear n3",
		"replacing n3, which had stopped responding", "warning: incomplete: n3")
	c.Nodes[0].Kill()
	expect("events -n 3", "n2 cannot hear n1")
	c.Nodes[2].Signal(syscall.SIGCONT)
	expect("events --kind node", "n2 hears n3 again", "n3 did not run")
}

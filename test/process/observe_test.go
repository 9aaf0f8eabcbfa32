package process

import (
	"context"
	"fmt"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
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
			if r.Code != 0 {
				return fmt.Errorf("exit code %d: %s", r.Code, text)
			}
			for _, want := range wants {
				if !strings.Contains(text, want) {
					return fmt.Errorf("want %q in:\n%s", want, text)
				}
			}
			return nil
		})
		t.Logf("flotilla %s\n%s", line, text)
	}
	for _, line := range []string{
		"ranges split --at m\x1b[2J", "put x/1 v", "put x/2 v", "etcd create orders", "etcd rm orders",
	} {
		run(line)
	}
	expect("events", "n2 started", `r2 split into r2 and r`, `at "m\x1b[2J"`, "requested a split",
		"keyspace orders was created", "removal of keyspace orders", "added a replica on n3")
	if r := c.Flotilla("events"); strings.Count(r.Stdout, "configure keyspace orders") != 1 {
		t.Errorf("want the request for the keyspace once, whichever nodes it tried:\n%s", r.Stdout)
	}
	expect("hot --ranges", `"m\x1b[2J" to ∞`, "etcd orders")

	expect("ranges transfer r2 n3") // a node that has just started may not lead yet
	c.Nodes[2].Signal(syscall.SIGSTOP)
	expect("events --kind elections,node --node n3", "cannot hear n3",
		"replacing n3, which had stopped responding", "warning: incomplete: n3")
	c.Nodes[0].Kill()
	expect("events -n 3", "n2 cannot hear n1")
	c.Nodes[2].Signal(syscall.SIGCONT)
	expect("events --kind node", "n2 hears n3 again", "n3 did not run")
}

// A node that forwards a query must not lend the user its own permissions.
func TestAForwardedQueryKeepsTheUsersPermissions(t *testing.T) {
	long(t)
	dir := filepath.Join(t.TempDir(), "certs")
	c := newCluster(t, 2, "--certs", dir)
	for _, line := range []string{"create-ca", "node 127.0.0.1", "client root", "client ann"} {
		args := append([]string{"cert", "--certs", dir}, strings.Fields(line)...)
		if r := c.Run("", "flotilla", args...); r.Code != 0 {
			t.Fatalf("%s: %s", line, r.Stderr)
		}
	}
	c.Wrapper = []string{"env", "FLOTILLA_CERTS=" + dir, "FLOTILLA_USER=root"}
	c.StartAll()
	for _, line := range []string{
		"access grant ann read open/", "ranges split --at open/m", "ranges split --at secret/m",
	} {
		if r := c.Flotilla(strings.Fields(line)...); r.Code != 0 {
			t.Fatalf("%s: %s", line, r.Stderr)
		}
	}
	for _, user := range []string{"root", "ann"} {
		cl, err := client.Open(t.Context(), c.Endpoints(), client.WithCertificate(dir, user))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = cl.Close() })
		var seen string
		for i, entry := range c.Nodes {
			other := uint64(2 - i)
			err := friend.Of(cl).Call(t.Context(), entry.Listen,
				func(ctx context.Context, conn grpc.ClientConnInterface) error {
					reply, err := activitypb.NewHistoryClient(conn).Events(ctx,
						&activitypb.EventsRequest{NodeId: other})
					if err == nil && reply.GetNodeId() != other {
						err = fmt.Errorf("n%d answered", reply.GetNodeId())
					}
					seen += reply.String()
					return err
				})
			if err != nil {
				t.Fatalf("%s queries n%d through the other node: %v", user, other, err)
			}
		}
		if !strings.Contains(seen, "open/m") || strings.Contains(seen, "secret") != (user == "root") {
			t.Errorf("%s sees %s", user, seen)
		}
	}
}

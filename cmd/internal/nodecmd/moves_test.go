package nodecmd

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// flag sets a flag on the node's command line, adding it if necessary.
func (p *process) flag(name, value string) {
	if i := slices.Index(p.args, name); i >= 0 {
		p.args[i+1] = value
		return
	}
	p.args = append(p.args, name, value)
}

// everywhere sets each node's --join to the addresses of all nodes, as if they shared one command
// line.
func (c *cluster) everywhere() {
	var all []string
	for _, p := range c.nodes {
		all = append(all, p.grpc)
	}
	for _, p := range c.nodes {
		p.flag("--join", strings.Join(all, ","))
	}
}

// threeNodes starts a cluster that holds a key.
func threeNodes(t *testing.T) *cluster {
	t.Helper()
	c := newCluster(t, 3)
	for i := range c.nodes {
		c.start(i + 1)
	}
	c.healthy(1, 3)
	if r := c.do(put("precious", "data", 1), 1); r.Code != kv.CodeOK {
		t.Fatalf("put: %v %s", r.Code, r.Message)
	}
	return c
}

func (c *cluster) holdsPrecious(from int) {
	c.t.Helper()
	if r := c.do(get("precious"), from); string(r.Value) != "data" {
		c.t.Fatalf("get precious: %v %q", r.Code, r.Value)
	}
}

// awaitOutput waits until a node's output contains text.
func (c *cluster) awaitOutput(i int, text string) {
	c.t.Helper()
	eventually(c.t, fmt.Sprintf("node %d prints %q", i, text), func(context.Context) error {
		if !strings.Contains(c.nodes[i-1].log.String(), text) {
			return errors.New("not yet")
		}
		return nil
	})
}

func TestNodesReconnectAfterAddressChanges(t *testing.T) {
	t.Parallel()
	for name, move := range map[string]func(c *cluster){
		"all nodes at new addresses": func(c *cluster) {
			for _, p := range c.nodes {
				p.grpc = freePort(t)
			}
		},
		"addresses rotated": func(c *cluster) {
			first := c.nodes[0].grpc
			c.nodes[0].grpc, c.nodes[1].grpc, c.nodes[2].grpc = c.nodes[1].grpc, c.nodes[2].grpc, first
		},
		"two addresses swapped": func(c *cluster) {
			c.nodes[0].grpc, c.nodes[1].grpc = c.nodes[1].grpc, c.nodes[0].grpc
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := threeNodes(t)
			for i := range c.nodes {
				c.kill(i + 1)
			}
			move(c)
			for _, p := range c.nodes {
				p.flag("--listen", p.grpc)
			}
			c.everywhere()
			for i := range c.nodes {
				c.start(i + 1)
			}
			c.healthy(1, 3)
			c.holdsPrecious(2)
		})
	}
}

// The nodes can reconnect as long as one of them keeps its old address, even if that node knows
// none of the new addresses and --join lists no live node.
func TestNodesReconnectThroughAnUnmovedMember(t *testing.T) {
	t.Parallel()
	c := threeNodes(t)
	for i := range c.nodes {
		c.kill(i + 1)
	}
	for _, p := range c.nodes[1:] {
		p.grpc = freePort(t)
		p.flag("--listen", p.grpc)
		p.flag("--join", freePort(t))
	}
	for i := range c.nodes {
		c.start(i + 1)
	}
	c.healthy(1, 3)
	c.holdsPrecious(2)
}

func TestACopyOfARunningNodesDirectoryIsRefused(t *testing.T) {
	t.Parallel()
	c := threeNodes(t)
	if code := c.stop(3); code != 0 {
		t.Fatalf("exit code %d", code)
	}
	dir := c.nodes[2].args[2]
	if err := os.CopyFS(dir+"-copy", os.DirFS(dir)); err != nil {
		t.Fatal(err)
	}
	c.start(3)
	c.healthy(3, 3) // the others may count n3 as live before it listens again
	// The original is silent at first, for longer than gRPC's connect timeout.
	original := c.nodes[2].cmd.Process
	if err := original.Signal(syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	time.AfterFunc(5*time.Second, func() { _ = original.Signal(syscall.SIGCONT) })
	for range 3 { // restart as a supervisor would; each start increments the copy's incarnation
		out := refused(t, "start", "--data", dir+"-copy", "--listen", freePort(t), "--http", freePort(t),
			"--log-level", "error")
		if !strings.Contains(out, "is a copy") || !strings.Contains(out, c.nodes[2].grpc) {
			t.Fatalf("unexpected error for the copied directory: %s", out)
		}
	}
	c.healthy(3, 3)
	c.holdsPrecious(3)
}

// loseFirstDisk kills all nodes, replaces the disk of the first, and starts it before the
// others with its old command line, which has --force-init.
func loseFirstDisk(t *testing.T) *cluster {
	t.Helper()
	c := threeNodes(t)
	for i := range c.nodes {
		c.kill(i + 1)
	}
	if err := os.RemoveAll(filepath.Join(c.dir, "1")); err != nil {
		t.Fatal(err)
	}
	c.everywhere()
	c.nodes[0].log = &lockedBuffer{}
	c.start(1)
	c.awaitOutput(1, "initialised a new cluster")
	return c
}

func TestWipedFirstNodeJoinsTheReturningCluster(t *testing.T) {
	t.Parallel()
	c := loseFirstDisk(t)
	c.start(2)
	c.start(3)
	c.awaitOutput(1, "joined the cluster")
	c.awaitOutput(1, "node n4 ready")
	c.holdsPrecious(1)
}

func TestUsedNewClusterStaysSeparate(t *testing.T) {
	t.Parallel()
	c := loseFirstDisk(t)
	if r := c.do(put("other", "data", 2), 1); r.Code != kv.CodeOK {
		t.Fatalf("put: %v %s", r.Code, r.Message)
	}
	c.start(2)
	c.start(3)
	c.awaitOutput(1, "there are two clusters")
	eventually(t, "status of the second cluster", func(ctx context.Context) error {
		r, err := c.status(ctx, 1)
		if err == nil && !strings.Contains(strings.Join(r.GetProblems(), "; "), "to another one") {
			err = fmt.Errorf("problems %q", r.GetProblems())
		}
		return err
	})
	first := c.nodes[0]
	ask := func(p *process, key string) (value string) {
		eventually(t, "read "+key, func(ctx context.Context) error {
			r, err := call(ctx, p.grpc, get(key))
			if err == nil && r.Code != kv.CodeOK && r.Code != kv.CodeNotFound {
				err = fmt.Errorf("%v %s", r.Code, r.Message)
			}
			if err == nil {
				value = string(r.Value)
			}
			return err
		})
		return value
	}
	if got := ask(first, "other"); got != "data" {
		t.Errorf("the key written to the new cluster reads as %q", got)
	}
	if got := ask(first, "precious"); got != "" {
		t.Errorf("the new cluster returned %q from the old cluster", got)
	}
	c.nodes = c.nodes[1:] // restrict c.do to the other nodes
	c.holdsPrecious(1)
	c.nodes = append([]*process{first}, c.nodes...)
}

package procedures

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

// nextVersion is the cluster version of a release to come.
const nextVersion = version.Newest + 1

func TestTheLifeOfACluster(t *testing.T) {
	atEachDistance(t, func(w *world) {
		newest := version.Newest
		c := w.cluster("a", 1, func(cfg *server.Config) { cfg.Newest = newest })
		app := c.startApplication()
		for _, p := range []struct {
			name string
			run  func()
		}{
			{"join", c.grow},
			{"upgrade", func() { newest = nextVersion; c.upgrade() }},
			{"reboot", c.reboot},
			{"drain", c.drain},
			{"renew the certificates", c.renew},
			{"replace a running node", c.replace},
			{"replace a lost node", c.replaceLost},
		} {
			w.step(p.name)
			p.run()
			c.check(app)
		}
		w.step("done")
	})
}

func TestAFinalizedUpgradeSurvivesTheLossOfTheQuorum(t *testing.T) {
	atEachDistance(t, func(w *world) {
		newest := version.Newest
		c := w.cluster("a", 3, func(cfg *server.Config) { cfg.Newest = newest })
		newest = nextVersion
		c.upgrade()
		c.Kill()
		for _, n := range c.Nodes { // alone, a node knows only the version on its disk
			n.Launch()
			time.Sleep(5 * time.Second)
			want := fmt.Sprintf(`"cluster_version":%d`, nextVersion)
			if status := c.output("status", "-o", "json", "--certs", n.Certs); !strings.Contains(status, want) {
				w.t.Errorf("want %q in the status of %s:\n%s", want, n.IP(), status)
			}
			n.Kill()
		}
	})
}

// grow adds two nodes to the first, which gets the CA's key for that.
func (c cluster) grow() {
	for i := range int64(12) {
		c.run("ranges", "split", "--at", string(key(20*i)))
	}
	c.shareCAKey(c.Nodes[0])
	c.join()
	c.join()
}

func (c cluster) shareCAKey(n *bubble.Node) {
	secret, err := os.ReadFile(filepath.Join(c.Certs(), "ca.key"))
	c.must(err)
	c.must(os.WriteFile(filepath.Join(n.Certs, "ca.key"), secret, 0o600))
}

// upgrade restarts the nodes in turn. Each must first transfer all its leaders.
func (c cluster) upgrade() {
	for _, n := range c.Nodes {
		c.must(n.Stop())
		if log := n.Log(); strings.Contains(log, "still leading") {
			c.t.Fatalf("a node stopped before it had transferred its leaders:\n%s", log)
		}
		n.Restart()
		c.awaitHealth()
	}
	want := fmt.Sprintf("(cluster version %d)", nextVersion)
	if output := c.run("upgrade", "finalize"); !strings.Contains(output, want) {
		c.t.Fatalf("finalizing printed %q, want %q", output, want)
	}
}

// reboot keeps a node down for longer than its recorded clock bound reaches.
func (c cluster) reboot() {
	c.Nodes[2].Kill()
	time.Sleep(8 * time.Second)
	c.Nodes[2].Start()
}

func (c cluster) drain() {
	c.run("nodes", "drain", "n1")
	if list := c.run("ranges", "ls", "-o", "json"); strings.Contains(list, `"leader":1,`) ||
		!strings.Contains(list, `"leader":2,`) {
		c.t.Fatalf("after the drain of n1, the ranges are:\n%s", list)
	}
	c.run("nodes", "undrain", "n1")
}

// renew ends all connections afterwards, so that the nodes must present the new certificates.
func (c cluster) renew() {
	c.run("cert", "renew", "--days", "200")
	for _, n := range c.Nodes {
		c.run("cert", "renew", "--days", "200", n.Certs)
	}
	time.Sleep(2 * time.Second)
	for _, n := range c.Nodes {
		n.Disconnect()
	}
}

func (c cluster) replace() {
	old := c.Nodes[1]
	c.join()
	c.run("nodes", "decommission", "n2")
	select {
	case <-old.Done():
	case <-time.After(time.Minute):
		c.t.Fatalf("a decommissioned node keeps running:\n%s", old.Log())
	}
	c.Remove(old)
}

func (c cluster) replaceLost() {
	c.Remove(c.Nodes[1])
	c.join()
	c.run("nodes", "decommission", "n3")
}

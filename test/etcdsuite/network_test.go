package etcdsuite

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"testing"
)

// network gives each node a network namespace, with a link to a bridge in the test's own.
type network struct{ t *testing.T }

// newNetwork skips the test unless it runs in an empty network namespace, which it may change.
func newNetwork(t *testing.T) *network {
	t.Helper()
	if links, _ := net.Interfaces(); os.Geteuid() != 0 || len(links) != 1 {
		t.Skip(`SKIPPED: partitions need root and an empty network namespace, as in "make test-etcd-robustness"`)
	}
	n := &network{t}
	t.Cleanup(func() {
		for i := range nodeCount {
			_ = exec.Command("ip", "link", "del", fmt.Sprint("v", i)).Run()
			_ = exec.Command("ip", "netns", "del", n.name(i)).Run()
		}
		_ = exec.Command("ip", "link", "del", "br0").Run()
	})
	n.ip("link", "add", "br0", "address", "02:00:00:00:00:fe", "up", "type", "bridge")
	n.ip("addr", "add", "10.81.0.254/24", "dev", "br0")
	for i := range nodeCount {
		link := fmt.Sprint("v", i)
		n.ip("netns", "add", n.name(i))
		n.ip("link", "add", link, "type", "veth", "peer", "name", "eth0", "netns", n.name(i))
		n.ip("link", "set", link, "master", "br0", "up")
		n.ip("-n", n.name(i), "addr", "add", n.host(i)+"/24", "dev", "eth0")
		n.ip("-n", n.name(i), "link", "set", "eth0", "up")
		n.ip("-n", n.name(i), "link", "set", "lo", "up")
	}
	return n
}

func (n *network) ip(args ...string) {
	n.t.Helper()
	run(n.t, "", "ip", args...)
}

func (*network) name(node int) string      { return fmt.Sprintf("fe%d-%d", os.Getpid(), node) }
func (*network) host(node int) string      { return fmt.Sprint("10.81.0.", node+1) }
func (n *network) enter(node int) []string { return []string{"ip", "netns", "exec", n.name(node)} }

// cutOff silently drops the packets between a node and the other nodes, by sending them to a
// hardware address that nobody has. Clients still reach every node.
func (n *network) cutOff(node int) (heal func()) {
	neighbors := func(verb string, args ...string) {
		for other := range nodeCount {
			if other == node {
				continue
			}
			for _, ends := range [][2]int{{node, other}, {other, node}} {
				n.ip(append([]string{
					"-n", n.name(ends[0]), "neigh", verb, n.host(ends[1]), "dev", "eth0",
				}, args...)...)
			}
		}
	}
	neighbors("replace", "lladdr", "02:00:00:00:00:ff", "nud", "permanent")
	return func() { neighbors("del") }
}

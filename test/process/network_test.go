package process

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
)

// networks counts the networks created by this process.
var networks atomic.Int64

// network connects one network namespace per node through a bridge in a separate namespace, the
// hub. The host's network is not modified.
type network struct {
	t      *testing.T
	tag    string // prefix of this test's namespace names
	prefix string // first three octets of the addresses
	nodes  int

	forwarders sync.WaitGroup // see delayLink
}

// newNetwork creates the namespaces, or skips the test if that is not possible.
func newNetwork(t *testing.T, nodes int) *network {
	t.Helper()
	if os.Geteuid() != 0 {
		t.Skip("SKIPPED: network namespaces need root")
	}
	if _, err := exec.LookPath("ip"); err != nil {
		t.Skip("SKIPPED: network namespaces need the ip command, which is not installed")
	}
	number := networks.Add(1)
	n := &network{
		t: t, nodes: nodes, tag: fmt.Sprintf("fp%d-%d-", os.Getpid(), number),
		prefix: fmt.Sprintf("10.80.%d", number),
	}
	t.Cleanup(n.remove)
	hub := n.hub()
	n.ip("netns", "add", hub)
	n.ip("-n", hub, "link", "set", "lo", "up")
	n.ip("-n", hub, "link", "add", "br0", "type", "bridge")
	n.ip("-n", hub, "addr", "add", n.prefix+".254/24", "dev", "br0")
	n.ip("-n", hub, "link", "set", "br0", "up")
	for i := 1; i <= nodes; i++ {
		n.ip("netns", "add", n.of(i))
		n.ip("-n", n.of(i), "link", "set", "lo", "up")
		n.ip("-n", hub, "link", "add", link(i), "type", "veth", "peer", "name", "eth0", "netns", n.of(i))
		n.ip("-n", hub, "link", "set", link(i), "master", "br0", "up")
		n.ip("-n", n.of(i), "addr", "add", n.address(i, "24", "/"), "dev", "eth0")
		n.ip("-n", n.of(i), "link", "set", "eth0", "up")
	}
	return n
}

// remove deletes the links first, because a namespace lingers until its last socket times out.
func (n *network) remove() {
	n.forwarders.Wait()
	for i := 1; i <= n.nodes; i++ {
		_ = exec.Command("ip", "-n", n.hub(), "link", "del", link(i)).Run()
		_ = exec.Command("ip", "netns", "del", n.of(i)).Run()
	}
	_ = exec.Command("ip", "netns", "del", n.hub()).Run()
}

func (n *network) ip(args ...string) {
	n.t.Helper()
	if out, err := exec.Command("ip", args...).CombinedOutput(); err != nil {
		n.t.Fatalf("ip %s: %v\n%s", strings.Join(args, " "), err, out)
	}
}

func (n *network) hub() string     { return n.tag + "h" }
func (n *network) of(i int) string { return fmt.Sprint(n.tag, i) }
func link(i int) string            { return fmt.Sprint("v", i) }
func within(space string) []string { return []string{"ip", "netns", "exec", space} }
func (n *network) cutOff(i int)    { n.ip("-n", n.hub(), "link", "set", link(i), "down") }
func (n *network) joinAgain(i int) { n.ip("-n", n.hub(), "link", "set", link(i), "up") }
func (n *network) part(i, j int)   { n.isolated(i, "on"); n.isolated(j, "on") }
func (n *network) rejoin(i, j int) { n.isolated(i, "off"); n.isolated(j, "off") }
func (n *network) isolated(i int, how string) {
	n.ip("-n", n.hub(), "link", "set", link(i), "type", "bridge_slave", "isolated", how)
}

// address returns node i's listen address.
func (n *network) address(i int, port, sep string) string {
	return fmt.Sprintf("%s.%d%s%s", n.prefix, i, sep, port)
}

// dial returns a dialer that connects from a namespace.
func dial(space string) func(ctx context.Context, address string) (net.Conn, error) {
	return func(ctx context.Context, address string) (net.Conn, error) {
		return inNamespace(space, func() (net.Conn, error) {
			return (&net.Dialer{}).DialContext(ctx, "tcp", address)
		})
	}
}

// inNamespace calls open in a network namespace. A socket or device belongs to the namespace of the
// thread that created it.
func inNamespace[T any](space string, open func() (T, error)) (opened T, _ error) {
	runtime.LockOSThread()
	home, err := os.Open("/proc/thread-self/ns/net")
	if err != nil {
		return opened, err
	}
	defer home.Close()
	there, err := os.Open("/run/netns/" + space)
	if err != nil {
		runtime.UnlockOSThread()
		return opened, err
	}
	defer there.Close()
	if err := enterNamespace(there); err != nil {
		runtime.UnlockOSThread()
		return opened, fmt.Errorf("enter %s: %w", space, err)
	}
	opened, err = open()
	if back := enterNamespace(home); back != nil {
		// The thread stays locked, so it exits with its goroutine.
		return opened, fmt.Errorf("leave %s: %w", space, back)
	}
	runtime.UnlockOSThread()
	return opened, err
}

//go:build linux || darwin

package demo

import (
	"context"
	"io"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/test/wait"
)

func must[T any](v T, err error) func(*testing.T) T {
	return func(t *testing.T) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
}

// startNetwork returns a network whose nodes are plain sockets. The source of each connection is
// received from a channel.
func startNetwork(t *testing.T, sources <-chan ids.NodeID) (*network, [nodeCount + 1]*relay) {
	n := must(newNetwork(func(net.Conn) (ids.NodeID, error) { return <-sources, nil }))(t)
	ctx, stop := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	wg.Go(func() { n.run(ctx) })
	t.Cleanup(func() { stop(); wg.Wait() })
	var nodes [nodeCount + 1]*relay
	for id := range allNodes {
		nodes[id] = must(openRelay())(t)
		t.Cleanup(nodes[id].close)
		n.attach(id, nodes[id].ports)
	}
	return n, nodes
}

func TestCutDropsOnlyItsOwnDatagrams(t *testing.T) {
	n, nodes := startNetwork(t, nil)
	// One relay handles its datagrams in order, so a later one shows that an earlier one was dropped.
	expect := func(want ids.NodeID, senders ...ids.NodeID) {
		t.Helper()
		for _, from := range senders {
			must(nodes[from].udp.WriteToUDPAddrPort([]byte{byte(from)}, n.relays[1].main))(t)
		}
		buf := make([]byte, 1)
		_, sender, err := nodes[1].udp.ReadFromUDPAddrPort(buf)
		if err != nil || buf[0] != byte(want) || sender != n.relays[want].main {
			t.Fatalf("received %v from %v (%v), want the datagram of %v from its relay", buf, sender, err, want)
		}
	}
	expect(2, 2)
	n.rewire(func(w *wiring) { w.cut[1][2], w.cut[2][1], w.unplugged[3] = true, true, true })
	expect(4, 2, 3, 4)
	n.rewire(func(w *wiring) { *w = wiring{} })
	expect(3, 3)
}

func TestCutHoldsConnectionsSilently(t *testing.T) {
	sources := make(chan ids.NodeID)
	n, nodes := startNetwork(t, sources)
	connect := func(from ids.NodeID) (near, far net.Conn) {
		near = must(net.Dial("tcp", n.relays[1].main.String()))(t)
		sources <- from
		far = must(nodes[1].tcp.Accept())(t)
		t.Cleanup(func() { _, _ = near.Close(), far.Close() })
		return near, far
	}
	near, far := connect(2)
	otherNear, otherFar := connect(3)
	n.rewire(func(w *wiring) { w.cut[1][2], w.cut[2][1] = true, true })
	must(near.Write([]byte("held")))(t)
	_ = near.Close()
	var repaired atomic.Bool
	var reading sync.WaitGroup
	reading.Go(func() {
		if got, _ := io.ReadAll(far); string(got) != "held" || !repaired.Load() {
			t.Errorf("received %q and the end of the stream; cable repaired: %t", got, repaired.Load())
		}
	})
	for range 200 { // other cables work, and a leak has time to show
		must(otherNear.Write([]byte{1}))(t)
		must(otherFar.Read(make([]byte, 1)))(t)
	}
	repaired.Store(true)
	n.rewire(func(w *wiring) { *w = wiring{} })
	reading.Wait()
}

func TestASlowSocketListingDelaysNoConnectionWithoutAFault(t *testing.T) {
	sources := make(chan ids.NodeID)
	n, nodes := startNetwork(t, sources)
	defer close(sources) // only now does the listing end
	near := must(net.Dial("tcp", n.relays[1].main.String()))(t)
	defer near.Close()
	must(near.Write([]byte{1}))(t)
	arrived := make(chan error, 1)
	go func() {
		far, err := nodes[1].tcp.Accept()
		if err == nil {
			defer far.Close()
			_, err = far.Read(make([]byte, 1))
		}
		arrived <- err
	}()
	must(0, wait.Receive(t, "the relayed byte", arrived))(t)
}

func TestSocketListersFindTheOwner(t *testing.T) {
	ln := must(net.Listen("tcp4", anyPort))(t)
	defer ln.Close()
	conn := must(net.Dial("tcp4", ln.Addr().String()))(t)
	defer conn.Close()
	port := func(a net.Addr) uint16 { return netip.MustParseAddrPort(a.String()).Port() }
	pair := portPair{port(conn.LocalAddr()), port(conn.RemoteAddr())}
	for name, list := range map[string]socketLister{"proc": listByProc, "lsof": listByLsof} {
		t.Run(name, func(t *testing.T) {
			_, err := exec.LookPath("lsof")
			if name == "lsof" && err != nil || name == "proc" && runtime.GOOS != "linux" {
				t.Skip("SKIPPED: not on this system")
			}
			if owner := must(list([]int{os.Getppid(), os.Getpid()}))(t)[pair]; owner != os.Getpid() {
				t.Errorf("the owner is %d, want %d", owner, os.Getpid())
			}
			if owner := must(list([]int{os.Getppid()}))(t)[pair]; owner != 0 {
				t.Errorf("the connection is attributed to process %d", owner)
			}
		})
	}
}

func TestReaperKillsPausedMembers(t *testing.T) {
	r := must(startReaper())(t)
	member := exec.Command("sleep", "1000")
	member.SysProcAttr = inGroup(r.group())
	if err := member.Start(); err != nil {
		t.Fatal(err)
	}
	_ = member.Process.Signal(pauseSignal)
	r.close()
	exited := make(chan struct{})
	go func() { _ = member.Wait(); close(exited) }()
	wait.Receive(t, "the member's exit", exited)
}

func TestOnlyLeftoversOfDeadDemosAreRemoved(t *testing.T) {
	parent, elsewhere := t.TempDir(), t.TempDir()
	live, dead := must(createWorkdir(parent))(t), must(createWorkdir(parent))(t)
	defer live.remove()
	_ = dead.lock.Close()
	unmarked, link := filepath.Join(parent, workdirPrefix+"notes"), filepath.Join(parent, workdirPrefix+"link")
	marker := filepath.Join(elsewhere, markerName)
	for _, err := range []error{
		os.Mkdir(unmarked, 0o700), os.Symlink(elsewhere, link), os.WriteFile(marker, nil, 0o600),
	} {
		must(0, err)(t)
	}
	// A process that a parallel test is forking may briefly share the lock.
	wait.For(t, "the removal", func() bool {
		removeLeftovers(parent)
		_, err := os.Lstat(dead.path)
		return err != nil
	})
	for _, kept := range []string{live.path, unmarked, link, marker} {
		must(os.Lstat(kept))(t)
	}
}

func TestUnusableTempDirIsSkippedOrExplained(t *testing.T) {
	missing, usable := filepath.Join(t.TempDir(), "missing"), t.TempDir()
	if _, err := newWorkdir([]string{missing}); err == nil || !strings.Contains(err.Error(), "set TMPDIR") {
		t.Errorf("error %v lacks the remedy", err)
	}
	w := must(newWorkdir([]string{missing, usable}))(t)
	defer w.remove()
	if filepath.Dir(w.path) != usable {
		t.Errorf("the directory is %s", w.path)
	}
}

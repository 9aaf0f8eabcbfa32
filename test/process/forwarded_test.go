package process

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/client"
)

// port is a forwarded port, the only route from clients in another network to a node.
type port struct {
	listener net.Listener
	target   string
	accepted atomic.Int64 // connections accepted
	group    sync.WaitGroup

	mu    sync.Mutex
	mute  chan struct{} // once closed, all traffic is dropped
	conns []net.Conn
}

func forward(t testing.TB, target string) *port {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	p := &port{listener: l, target: target, mute: make(chan struct{})}
	p.group.Go(p.accept)
	t.Cleanup(p.close)
	return p
}

func (p *port) addr() string { return p.listener.Addr().String() }

func (p *port) accept() {
	for {
		in, err := p.listener.Accept()
		if err != nil {
			return
		}
		p.accepted.Add(1)
		out, err := net.Dial("tcp", p.target)
		if err != nil {
			_ = in.Close()
			continue
		}
		p.mu.Lock()
		p.conns = append(p.conns, in, out)
		p.mu.Unlock()
		p.group.Go(func() { p.copy(out, in) })
		p.group.Go(func() { p.copy(in, out) })
	}
}

func (p *port) copy(to, from net.Conn) {
	defer func() { _, _ = to.Close(), from.Close() }()
	buffer := make([]byte, 64<<10)
	for {
		n, err := from.Read(buffer)
		select {
		case <-p.mute:
			_, _ = io.Copy(io.Discard, from)
			return
		default:
		}
		if err != nil {
			return
		}
		if _, err := to.Write(buffer[:n]); err != nil {
			return
		}
	}
}

// silence makes the port drop all traffic, like a network partition.
func (p *port) silence() { close(p.mute) }

func (p *port) close() {
	_ = p.listener.Close()
	p.mu.Lock()
	for _, c := range p.conns {
		_ = c.Close()
	}
	p.mu.Unlock()
	p.group.Wait()
}

var errNoRoute = errors.New("no route to host")

// outside opens a client that can reach only the given ports. Connections to other addresses are
// refused, or hang if swallow is set.
func (c *cluster) outside(swallow bool, reach []*port, ends ...string) *client.Client {
	c.T.Helper()
	return c.outsideWith(swallow, reach, ends)
}

func (c *cluster) outsideWith(
	swallow bool, reach []*port, ends []string, opts ...client.Option,
) *client.Client {
	c.T.Helper()
	var open []string
	for _, p := range reach {
		open = append(open, p.addr())
	}
	if len(ends) == 0 {
		ends = open
	}
	opts = append(opts, client.WithDialOptions(grpc.WithContextDialer(
		func(ctx context.Context, address string) (net.Conn, error) {
			if slices.Contains(open, address) {
				return (&net.Dialer{}).DialContext(ctx, "tcp", address)
			}
			if swallow {
				<-ctx.Done()
			}
			return nil, errNoRoute
		})))
	cl, err := client.Open(c.T.Context(), ends, opts...)
	if err != nil {
		c.T.Fatal(err)
	}
	c.T.Cleanup(func() { _ = cl.Close() })
	return cl
}

// ports forwards a port to each node.
func (c *cluster) ports() (all []*port) {
	for _, p := range c.Nodes {
		all = append(all, forward(c.T, p.Listen))
	}
	return all
}

// spread makes node i the leader for the key prefix "w<i-1>", so that writers need all three nodes.
func (c *cluster) spread() {
	c.T.Helper()
	c.eventually("placement", "pause") // placement would move the leaders
	for i := range c.Nodes {
		c.eventually("ranges", "split", "--at", fmt.Sprint("w", i))
	}
	c.lead()
}

// lead transfers the ranges created by spread to their nodes, and waits until the transfers
// complete.
func (c *cluster) lead() {
	c.T.Helper()
	c.poll("the leader transfers", func() error {
		missing := len(c.Nodes) // the list may predate a split
		for _, r := range c.ranges() {
			var i uint64
			if _, err := fmt.Sscanf(r.Start, `"w%d"`, &i); err != nil {
				continue
			}
			if r.Leader == i+1 {
				missing--
			} else {
				c.eventually("ranges", "transfer", fmt.Sprint("r", r.ID), fmt.Sprint("n", i+1))
			}
		}
		if missing > 0 {
			return fmt.Errorf("%d leader transfers are pending", missing)
		}
		return nil
	})
}

// useAllFeatures exercises every feature that uses streams: keys, scans, transactions, sessions and
// watches.
func useAllFeatures(t *testing.T, cl *client.Client, name string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	start := time.Now()
	defer func() { t.Logf("%s: %v", name, time.Since(start)) }()
	prefix := func(i int) []byte { return fmt.Appendf(nil, "w%d/%s", i, name) }
	seen := make(chan error, 1)
	began := make(chan struct{})
	var once sync.Once
	go func() {
		got := 0
		for b, err := range cl.Watch(ctx, []byte("w"), []byte("x")) {
			if err != nil {
				seen <- err
				return
			}
			if b.Version > 0 && len(b.Events) == 0 && got == 0 {
				once.Do(func() { close(began) })
			}
			if got += len(b.Events); got >= 3 {
				break
			}
		}
		seen <- nil
	}()
	select {
	case <-began: // the first batch confirms the watch
	case err := <-seen:
		t.Fatalf("%s: watch: %v", name, err)
	}
	for i := range 3 {
		if _, err := cl.Put(ctx, prefix(i), []byte(name)); err != nil {
			t.Fatalf("%s: put: %v", name, err)
		}
	}
	if err := <-seen; err != nil {
		t.Errorf("%s: watch: %v", name, err)
	}
	rows := 0
	for _, err := range cl.Scan(ctx, []byte("w"), []byte("x")) {
		if err != nil {
			t.Fatalf("%s: scan: %v", name, err)
		}
		rows++
	}
	if rows < 3 {
		t.Errorf("%s: %d rows", name, rows)
	}
	err := cl.Txn(ctx, func(tx *client.Tx) error {
		for i := range 3 {
			tx.Put(prefix(i), []byte("together"))
		}
		return nil
	})
	if err != nil {
		t.Errorf("%s: transaction: %v", name, err)
	}
	s, err := cl.NewSession(ctx, 10*time.Second)
	if err != nil {
		t.Fatalf("%s: session: %v", name, err)
	}
	if _, err := s.Put(ctx, prefix(2), []byte("in a session")); err != nil {
		t.Errorf("%s: session: %v", name, err)
	}
	if err := s.End(ctx); err != nil {
		t.Errorf("%s: session: %v", name, err)
	}
}

func TestOnePortToAnyNodeServesTheWholeCluster(t *testing.T) {
	quick(t)
	start := time.Now()
	c := startCluster(t, 3)
	t.Log("started", time.Since(start))
	c.spread()
	t.Log("spread", time.Since(start))
	for i, p := range c.ports() {
		for _, swallow := range []bool{false, true} {
			cl := c.outside(swallow, []*port{p})
			useAllFeatures(t, cl, fmt.Sprintf("node%d-%t", i+1, swallow))
		}
	}
}

// longestStall writes to every node's ranges during f and shortly after, and returns the longest
// write latency.
func longestStall(t *testing.T, cl *client.Client, f func()) time.Duration {
	t.Helper()
	const before, after = 20, 100
	var longest atomic.Int64
	var ready, writing sync.WaitGroup
	done := make(chan struct{})
	ready.Add(3)
	for i := range 3 {
		writing.Go(func() {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			for n, left := 0, after; left > 0; n++ {
				if n == before {
					ready.Done()
				}
				select {
				case <-done:
					left--
				default:
				}
				start := time.Now()
				if _, err := cl.Put(ctx, fmt.Appendf(nil, "w%d/stalled", i), nil); err != nil {
					t.Errorf("put: %v", err)
					return
				}
				took := int64(time.Since(start))
				for seen := longest.Load(); n >= before && took > seen; seen = longest.Load() {
					longest.CompareAndSwap(seen, took)
				}
			}
		})
	}
	ready.Wait()
	f()
	close(done)
	writing.Wait()
	return time.Duration(longest.Load())
}

// Both ports lead to live nodes, and the client needs one of them to reach the third node.
// TestFailoverBetweenForwardedPortsIsPrompt in package client bounds the stall, on a fake clock.
func TestClientFailsOverFromAClosedOrSilentPort(t *testing.T) {
	quick(t)
	c := startCluster(t, 3)
	c.spread()
	for _, end := range []struct {
		how string
		f   func(*port)
	}{{"ends", (*port).close}, {"falls silent", (*port).silence}} {
		ports := c.ports()[:2]
		cl := c.outside(true, ports)
		took := longestStall(t, cl, func() { end.f(ports[0]) })
		t.Logf("a port %s: a write took %v", end.how, took)
	}
}

// The node behind a port dies. A client with other ports continues; a client with only that port
// recovers when the node returns.
func TestTheNodeBehindAPortDies(t *testing.T) {
	quick(t)
	c := startCluster(t, 3)
	c.spread()
	ports := c.ports()
	many, one := c.outside(true, ports), c.outside(true, ports[:1])
	useAllFeatures(t, one, "before")
	var clients, ready sync.WaitGroup
	ready.Add(2)
	once := sync.OnceFunc(c.Nodes[0].Kill)
	kill := func() {
		ready.Done()
		ready.Wait()
		once()
	}
	for who, cl := range map[string]*client.Client{"inside": c.Open(), "outside": many} {
		clients.Go(func() {
			took := longestStall(t, cl, kill)
			t.Logf("after a node failure, a write from %s took %v", who, took)
		})
	}
	clients.Wait()
	c.Nodes[0].Start()
	useAllFeatures(t, one, "after")
}

// Both the forwarding node and the leader authorize the user.
func TestOnePortServesUsersWithACertificate(t *testing.T) {
	quick(t)
	dir := filepath.Join(t.TempDir(), "certs")
	c := newCluster(t, 3, "--certs", dir)
	for _, line := range []string{"create-ca", "node 127.0.0.1", "client root"} {
		args := append([]string{"cert", "--certs", dir}, strings.Fields(line)...)
		if r := c.Run("", "flotilla", args...); r.Code != 0 {
			t.Fatalf("%s: %s", line, r.Stderr)
		}
	}
	c.Wrapper = []string{"env", "FLOTILLA_CERTS=" + dir} // applies to CLI commands
	c.StartAll()
	c.spread()
	root := client.WithCertificate(dir, "root")
	useAllFeatures(t, c.outsideWith(true, []*port{forward(t, c.Nodes[1].Listen)}, nil, root), "root")
}

// advertised makes each node advertise a forwarded port to clients.
func (c *cluster) advertised() (ports []*port) {
	ports = c.ports()
	for i, p := range c.Nodes {
		p.Flags = append(p.Flags, "--advertise-clients", ports[i].addr())
	}
	return ports
}

// Clients in another network start from one port and use the advertised ports for the other nodes.
// Clients in the nodes' network connect directly.
func TestClientsUseTheAddressThatTheyReach(t *testing.T) {
	quick(t)
	c := newCluster(t, 3)
	ports := c.advertised()
	c.StartAll()
	c.spread()
	for _, swallow := range []bool{false, true} {
		before := connectionCounts(ports)
		useAllFeatures(t, c.outside(swallow, ports, ports[0].addr()), fmt.Sprint("outside", swallow))
		for i, n := range connectionCounts(ports) {
			if n == before[i] {
				t.Errorf("the port to node %d was not used: %+v", i+1, c.ranges())
			}
		}
	}
	useAllFeatures(t, c.inside(ports), "inside")
	// This client was given one port and cannot reach the others.
	reached := []*port{ports[2]}
	for _, p := range c.Nodes {
		reached = append(reached, &port{listener: deadAddr(p.Listen)})
	}
	useAllFeatures(t, c.outside(true, reached, ports[2].addr()), "between")
}

// inside returns a client in the nodes' network. It must try a node's own address first. It may try
// the forwarded port afterwards, which it does by design whenever a handshake is slow.
func (c *cluster) inside(ports []*port) *client.Client {
	c.T.Helper()
	var dialled sync.Map
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		dialled.Store(address, true)
		for i, p := range ports {
			if _, tried := dialled.Load(c.Nodes[i].Listen); address == p.addr() && !tried {
				c.T.Errorf("a client in the nodes' network preferred the forwarded port of node %d", i+1)
			}
		}
		return (&net.Dialer{}).DialContext(ctx, "tcp", address)
	}
	cl, err := client.Open(c.T.Context(), []string{c.Nodes[1].Listen},
		client.WithDialOptions(grpc.WithContextDialer(dial)))
	if err != nil {
		c.T.Fatal(err)
	}
	c.T.Cleanup(func() { _ = cl.Close() })
	return cl
}

// deadAddr is an address without a listener.
type deadAddr string

func (a deadAddr) Accept() (net.Conn, error) { return nil, errNoRoute }
func (a deadAddr) Close() error              { return nil }
func (a deadAddr) Addr() net.Addr            { return a }
func (a deadAddr) Network() string           { return "tcp" }
func (a deadAddr) String() string            { return string(a) }

func connectionCounts(ports []*port) (counts []int64) {
	for _, p := range ports {
		counts = append(counts, p.accepted.Load())
	}
	return counts
}

// Existing and new clients find a node that restarts with a different client address.
func TestAChangedAddressForClientsIsLearned(t *testing.T) {
	quick(t)
	c := newCluster(t, 3)
	ports := c.advertised()
	c.StartAll()
	c.spread()
	moved := forward(t, c.Nodes[1].Listen)
	reach := append(slices.Clone(ports), moved)
	old := c.outside(true, reach, ports[0].addr())
	useAllFeatures(t, old, "before")
	if err := c.Nodes[1].Stop(); err != nil {
		t.Error(err)
	}
	ports[1].close()
	flags := c.Nodes[1].Flags
	flags[len(flags)-1] = moved.addr()
	c.Nodes[1].Start()
	c.AwaitHealthy(60 * time.Second)
	c.lead()
	uses := func(name string, cl *client.Client, met int64) {
		for end := time.Now().Add(30 * time.Second); moved.accepted.Load() < met; {
			useAllFeatures(t, cl, name)
			if time.Now().After(end) {
				t.Fatalf("the %s client does not use the new port", name)
			}
		}
	}
	uses("old", old, 1)
	uses("new", c.outside(true, reach, ports[0].addr()), moved.accepted.Load()+1)
}

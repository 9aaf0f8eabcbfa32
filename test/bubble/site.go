package bubble

import (
	"context"
	"fmt"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// Site is a cluster, and a host for its tools. Only the test's goroutine may call its methods.
type Site struct {
	Name  string
	Nodes []*Node
	Tools *Host

	w             *World
	edits         []func(*server.Config)
	secure        bool
	number, added byte // for addresses: the site's number, and that of its latest node
	// The rest belongs to the current cluster.
	cluster uint64
	client  *client.Client
	bucket  *Bucket
}

// Site starts a cluster. The edits change each node's configuration, at every start.
func (w *World) Site(name string, nodes int, edits ...func(*server.Config)) *Site {
	w.t.Helper()
	return (&Site{Name: name, w: w, edits: edits}).create(nodes)
}

// SecureSite is like Site, with TLS. Its clients need Site.Credentials.
func (w *World) SecureSite(name string, nodes int, edits ...func(*server.Config)) *Site {
	w.t.Helper()
	return (&Site{Name: name, w: w, edits: edits, secure: true}).create(nodes)
}

func (s *Site) create(nodes int) *Site {
	s.w.t.Helper()
	s.w.sites++
	s.number, s.Tools = s.w.sites, s.w.host(address(s.w.sites, 200))
	for range nodes {
		s.AddNode()
	}
	s.bootstrap()
	return s
}

// AddNode adds a machine with an empty disk. Its node joins the cluster when it is started.
func (s *Site) AddNode() *Node {
	s.added++
	n := &Node{
		site: s, name: fmt.Sprint(s.Name, s.added), ip: address(s.number, s.added),
		disk: vfs.NewMem(),
	}
	if s.secure {
		n.Certs = filepath.Join(filepath.Dir(s.w.Certs()), n.name)
	}
	s.Nodes = append(s.Nodes, n)
	return n
}

// Remove kills a node, and takes it off the site's endpoints.
func (s *Site) Remove(n *Node) {
	n.Kill()
	s.Nodes = slices.DeleteFunc(s.Nodes, func(other *Node) bool { return other == n })
}

func (s *Site) bootstrap() {
	s.w.t.Helper()
	s.cluster, s.client, s.bucket = 0, nil, nil
	for _, n := range s.Nodes {
		n.disk = vfs.NewMem()
		n.Start()
	}
	if len(s.Nodes) >= 3 {
		wait.For(s.w.t, "three replicas of every range", s.replicated)
	}
}

func (s *Site) replicated() bool {
	r, err := ops.Call(s.w.t.Context(), s.Client(), adminpb.AdminClient.Status,
		&adminpb.StatusRequest{})
	return err == nil && r.GetRanges() > 0 && r.GetUnderReplicated() == 0
}

func (s *Site) addresses() []netip.Addr {
	all := s.Tools.addresses()
	for _, n := range s.Nodes {
		all = append(all, n.ip)
	}
	return all
}

// IPs returns the addresses of the nodes.
func (s *Site) IPs() (all []string) {
	for _, n := range s.Nodes {
		all = append(all, n.ip.String())
	}
	return all
}

// Endpoints returns the addresses of the nodes, as --endpoints takes them.
func (s *Site) Endpoints() string { return strings.Join(endpoints(s.IPs()), ",") }

// ClusterID returns the ID of the site's current cluster.
func (s *Site) ClusterID() uint64 { return s.cluster }

// Client returns a shared Go client inside the site.
func (s *Site) Client() *client.Client {
	s.w.t.Helper()
	if s.client == nil {
		c, err := s.connect(s.w.t.Context(), s.Tools)
		s.w.check(err)
		s.w.t.Cleanup(func() { _ = c.Close() })
		s.client = c
	}
	return s.client
}

func (s *Site) connect(ctx context.Context, from *Host) (*client.Client, error) {
	return client.Open(ctx, endpoints(s.IPs()), append(s.Credentials(), from.Dialer())...)
}

// Kill kills all nodes at once. The site's tools keep running.
func (s *Site) Kill() {
	for _, n := range s.Nodes {
		n.Abort()
	}
	for _, n := range s.Nodes {
		n.Kill()
	}
}

// Start starts all nodes of a stopped site, and waits until they serve.
func (s *Site) Start() {
	s.w.t.Helper()
	for _, n := range s.Nodes {
		n.Launch()
	}
	for _, n := range s.Nodes {
		n.awaitReady()
	}
}

// Rebuild replaces the cluster with an empty one at the same addresses, which has a new Bucket.
func (s *Site) Rebuild() {
	s.w.t.Helper()
	s.Kill()
	if s.client != nil {
		_ = s.client.Close()
	}
	s.bootstrap()
}

// Snapshot restarts the site to copy its disks. The result restarts it from those copies.
func (s *Site) Snapshot() (rollBack func()) {
	s.Kill()
	var disks []func()
	for _, n := range s.Nodes {
		disks = append(disks, n.Snapshot())
	}
	s.Start()
	return func() {
		s.Kill()
		for _, rollBack := range disks {
			rollBack()
		}
		s.Start()
	}
}

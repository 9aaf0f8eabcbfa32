package bubble

import (
	"fmt"
	"net/netip"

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

	w     *World
	edits []func(*server.Config)
	// The rest belongs to the current cluster.
	cluster uint64
	client  *client.Client
	bucket  *Bucket
}

// Site starts a cluster. The edits change each node's configuration, at every start.
func (w *World) Site(name string, nodes int, edits ...func(*server.Config)) *Site {
	w.t.Helper()
	w.sites++
	s := &Site{Name: name, Tools: w.host(address(w.sites, 200)), w: w, edits: edits}
	for i := range byte(nodes) {
		n := &Node{site: s, name: fmt.Sprint(name, i+1), ip: address(w.sites, i+1)}
		s.Nodes = append(s.Nodes, n)
	}
	s.bootstrap()
	return s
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

// ClusterID returns the ID of the site's current cluster.
func (s *Site) ClusterID() uint64 { return s.cluster }

// Client returns a shared Go client inside the site.
func (s *Site) Client() *client.Client {
	s.w.t.Helper()
	if s.client == nil {
		s.client = s.Tools.Open(s.IPs()...)
	}
	return s.client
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

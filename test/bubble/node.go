package bubble

import (
	"context"
	"net/netip"
	"testing/fstest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/internal/hlc/osclock"
	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/test/wait"
)

const dataDir = "/data"

// Node is a node's address and disk, and its latest process.
type Node struct {
	*Process
	// Certs is the node's directory for certificates, in a secure site. The first start fills it:
	// with JoinToken if that is set, and otherwise directly from the CA.
	Certs, JoinToken string

	site   *Site
	name   string
	ip     netip.Addr
	disk   vfs.FS
	ready  chan server.Info
	booted time.Time
}

func (n *Node) addresses() []netip.Addr { return []netip.Addr{n.ip} }

// Start boots the machine of a stopped node, starts the node, and waits until it serves.
func (n *Node) Start() {
	n.site.w.t.Helper()
	n.Launch()
	n.awaitReady()
}

// Restart is like Start, but the machine has kept running, so the node can measure its downtime.
func (n *Node) Restart() {
	n.site.w.t.Helper()
	n.launch()
	n.awaitReady()
}

// Launch is like Start, but does not wait.
func (n *Node) Launch() {
	n.booted = time.Now().Add(-time.Millisecond)
	n.launch()
}

// ClockOffsets returns an edit for World.Site that sets the wall clock of each node ahead by an
// offset, in the order in which the nodes were added. Further nodes reuse the offsets.
func ClockOffsets(offsets ...time.Duration) func(*server.Config) {
	return func(cfg *server.Config) {
		number := int(netip.MustParseAddrPort(cfg.Listen).Addr().As4()[3])
		offset, base := offsets[(number-1)%len(offsets)], cfg.Machine.Clock()
		boot, _ := base.Boot()
		cfg.Machine.Clock = func() *osclock.Clock {
			return osclock.NewDrivenOnBoot(boot, func() (wall, monotonic time.Duration) {
				_, uptime := base.Boot()
				return time.Duration(time.Now().UnixNano()) + offset, uptime
			})
		}
	}
}

// config returns the binary's defaults, with the differences that a test needs.
func (n *Node) config() server.Config {
	cfg, ip := server.DefaultConfig(), n.ip.String()
	cfg.Data, cfg.Certs, cfg.JoinToken = dataDir, n.Certs, n.JoinToken
	cfg.Listen, cfg.HTTP, cfg.API, cfg.Etcd = ip+NativePort, ip+HTTPPort, ip+APIPort, ip+EtcdPort
	cfg.Init, cfg.ForceInit = n.site.cluster == 0, true // Site.Rebuild reuses the addresses
	// Dozens of nodes share the process.
	cfg.CacheBytes, cfg.RowCacheBytes, cfg.MemTableBytes = 8<<20, 1<<20, 4<<20
	return cfg
}

func (n *Node) launch() {
	s, ready, booted := n.site, make(chan server.Info, 1), n.booted
	ip, disk, first, cfg := n.ip.String(), n.disk, s.cluster == 0, n.config()
	cfg.Ready = func(i server.Info) { ready <- i }
	if s.secure && n.JoinToken == "" && !certs.HasNode(n.Certs) {
		s.w.check(s.w.ca.IssueNode(n.Certs, []string{ip}, certificateDays))
	}
	for _, other := range s.Nodes {
		if other != n && !first {
			cfg.Join = append(cfg.Join, other.ip.String()+NativePort)
		}
	}
	n.ready = ready
	n.Process = s.w.start(n.name, n.ip, func(ctx context.Context, p *Process) error {
		cfg.Logger, cfg.Machine = p.Logger, server.Machine{
			Listen: p.Listen, Duplicate: duplicate, ListenUDP: p.listenUDP, Dial: p.Dial,
			Disk: disk, CPUFiles: fstest.MapFS{},
			Clock: func() *osclock.Clock {
				boot := booted.String()
				return osclock.NewDrivenOnBoot(boot, func() (wall, monotonic time.Duration) {
					return time.Duration(time.Now().UnixNano()), time.Since(booted)
				})
			},
		}
		cfg.Notice = func(line string) { p.Logger.Info(line) }
		for _, edit := range s.edits {
			edit(&cfg)
		}
		if err := server.Certify(ctx, cfg); err != nil {
			return err
		}
		node, err := server.New(cfg)
		if err != nil {
			return err
		}
		return node.Run(ctx)
	})
}

func (n *Node) awaitReady() {
	t := n.site.w.t
	t.Helper()
	select {
	case info := <-n.ready:
		n.site.cluster = info.Cluster
	case <-n.done:
		t.Fatalf("node %s did not start: %v", n.name, n.err)
	case <-time.After(wait.Timeout):
		t.Fatalf("node %s did not start:\n%s", n.name, n.Log())
	}
}

// Wipe kills the node and empties its disk. It joins as a new node when it starts again.
func (n *Node) Wipe() {
	n.Kill()
	n.disk = vfs.NewMem()
}

// Snapshot kills the node and copies its disk. The result kills it again and puts the copy back.
func (n *Node) Snapshot() (rollBack func()) {
	clone := func(from vfs.FS) vfs.FS {
		n.Kill()
		to := vfs.NewMem()
		_, err := vfs.Clone(from, to, dataDir, dataDir)
		n.site.w.check(err)
		return to
	}
	saved := clone(n.disk)
	return func() { n.disk = clone(saved) }
}

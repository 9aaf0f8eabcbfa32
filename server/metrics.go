package server

import (
	"context"
	"time"

	"github.com/flotilla-kv/flotilla/placement"
	"github.com/flotilla-kv/flotilla/server/internal/driver"
	"github.com/flotilla-kv/flotilla/server/metrics"
)

// scrapeTimeout is how long a scrape waits for the placement driver.
const scrapeTimeout = 500 * time.Millisecond

// emitMetrics serves one scrape. It is safe for concurrent use.
func (s *Server) emitMetrics(e metrics.Emitter) {
	s.emitProcess(e)
	e.Store(s.store.Metrics())
	if n := s.node.Load(); n != nil {
		n.emitMetrics(e)
	}
}

// emitProcess emits the metrics that need no store.
func (s *Server) emitProcess(e metrics.Emitter) {
	n := s.node.Load()
	p := metrics.Process{
		Version: s.cfg.Version, Commit: s.cfg.Commit, Ready: n != nil && n.ready.Load(),
	}
	p.CertificateExpiry = s.auth.CertificateExpiry()
	e.Process(p)
	e.Alarms(s.alarms.Active())
}

func (n *node) emitMetrics(e metrics.Emitter) {
	state := metrics.Node{
		State: n.state(), DiskTotal: n.diskTotal.Load(), DiskFree: n.diskFree.Load(),
		ClockAhead: n.clockAhead(), ClockStep: n.s.clock.Step(),
	}
	state.Replicas, state.Leaders = n.table.Counts()
	state.ProxyForwarded, state.ProxyRefused = n.proxy.Counts()
	e.Node(state)
	cpu := n.cpu.load()
	e.CPU(cpu.Pressure, cpu.limit)
	held, led := n.table.Leases(n.supportedBy)
	e.Support(metrics.Support{
		LeasesHeld: held, LeasesLed: led, CeilingsShort: n.ceilingsShort(),
		MayVote: n.support.MayVote(), SyncStalled: n.store.SyncStalled(diskStall),
		Peers: n.support.Status(),
	})
	n.s.clocks.emitClock(e)
	emitComparisons(e, n.table)
	e.Transport(n.transport.Metrics())
	e.Raft(n.host.Metrics())
	e.RowCache(n.table.RowCache())
	e.Requests(n.kv)
	e.Users(n.activity.Users())
	e.ClientMemory(n.memory.Stats())
	e.WatchMemory(n.memory.WatchStats())
	if n.api != nil {
		e.API(n.api.Stats())
	}
	e.Watches(n.table.Watches(), n.watch.Streams())
	counters := n.table.Counters()
	e.Ranges(counters)
	e.Dormancy(n.table.Dormancy(), counters)
	e.SplitsAndMerges(n.table)
	n.emitKeyspaces(e)

	ctx, cancel := context.WithTimeout(context.Background(), scrapeTimeout)
	defer cancel()
	// The snapshot is nil unless the driver is active on this node.
	snapshot, _ := driver.Call(ctx, n.driver, func(
		d *placement.Driver, now time.Duration, reply func(*metrics.Driver, error),
	) {
		reply(&metrics.Driver{
			Status: d.Status(now), Counts: d.Counts(), Tokens: d.Tokens(), Usage: d.Usage(),
		}, nil)
	})
	e.Placement(snapshot)
}

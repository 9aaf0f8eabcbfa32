package metrics

import (
	"time"

	"github.com/flotilla-kv/flotilla/internal/cpustat"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/server/internal/alarm"
)

// Process is the state that a node has before it joins a cluster.
type Process struct {
	Version, Commit   string
	Ready             bool
	CertificateExpiry time.Time // zero without TLS
}

// Process emits the state of the process.
func (e Emitter) Process(p Process) {
	e.Gauge("build_info", "Always 1. The labels give the version and commit of the binary.", 1,
		Label{"version", p.Version}, Label{"commit", p.Commit})
	e.Flag("ready", "Whether this node has joined its cluster and serves requests.", p.Ready)
	if !p.CertificateExpiry.IsZero() {
		e.Gauge("certificate_valid_seconds", "Time until the node's certificate expires.",
			time.Until(p.CertificateExpiry).Seconds())
	}
}

// Node is the state of a running node.
type Node struct {
	State                        metapb.NodeStanding
	Replicas, Leaders            int
	DiskTotal, DiskFree          uint64
	ClockAhead, ClockStep        time.Duration
	ProxyForwarded, ProxyRefused uint64
}

// Node emits the state of a running node.
func (e Emitter) Node(n Node) {
	e.Gauge("node_standing", "Membership state of this node: 0 active, 1 draining, 2 decommissioning, 3 decommissioned.", float64(n.State))
	e.Gauge("replicas", "Replicas on this node, loaded or dormant.", float64(n.Replicas))
	e.Gauge("leaders", "Ranges that this node leads.", float64(n.Leaders))
	e.Gauge("disk_total_bytes", "Size of the file system that holds the data directory.",
		float64(n.DiskTotal))
	e.Gauge("disk_free_bytes", "Free space on the file system that holds the data directory.",
		float64(n.DiskFree))
	e.Gauge("clock_ahead_seconds", "How far the node's hybrid logical clock is ahead of its wall clock. A large value means that another node's wall clock is ahead.",
		n.ClockAhead.Seconds())
	e.Gauge("clock_step_seconds", "Offset between the system clock and the time that this node uses, while it is too large to slew; otherwise 0.",
		n.ClockStep.Seconds())
	e.Counter("relay_streams", "Client streams that this node forwarded to other nodes.",
		n.ProxyForwarded)
	e.Counter("relay_refused", "Client streams that this node could not forward.", n.ProxyRefused)
}

// CPU emits the measures of a shortage of CPU time, and the cgroup's limit in cores.
func (e Emitter) CPU(p cpustat.Pressure, limit float64) {
	e.Gauge("cpu_scheduling_delay_seconds", "How long a runnable thread of this node waits for a core.", p.Delay.Seconds())
	e.Gauge("cpu_throttled_ratio", "Share of the time for which the CPU limit of a cgroup stops this node.", p.Throttled)
	e.Gauge("cpu_steal_ratio", "Share of the machine's CPU time that the hypervisor withholds.", p.Stolen)
	e.Gauge("cpu_limit_cores", "The lowest CPU limit of this node's cgroups, or 0 if there is none.", limit)
}

// Alarms emits one series for each active alarm.
func (e Emitter) Alarms(active []alarm.Alarm) {
	for _, a := range active {
		e.Gauge("alarm", "1 for each active alarm on this node. flotilla status shows the cause and the remedy.",
			1, Label{"name", a.Name}, Label{"severity", a.Severity.String()})
	}
}

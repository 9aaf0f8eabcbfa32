package sim

import (
	"io"
	"math/rand/v2"
	"time"
)

// Options configure a run. Derive computes them from a seed.
type Options struct {
	Seed    uint64
	Nodes   int
	Clients int
	// length of the phase with faults (the safety phase), in virtual time
	Duration              time.Duration
	Think                 time.Duration // maximum pause between a client's calls
	FaultInterval         time.Duration // mean time between faults
	Disk                  time.Duration // typical sync latency
	RangeSize             int64
	BulkBytes             int
	MaxSplits             int
	MaxLogBytes           int64
	SnapshotInMemoryBytes int64
	Promise               time.Duration // duration of a support promise
	SupportInterval       time.Duration // interval between support requests
	Drift                 float64       // maximum lease clock drift
	ReadPauses            float64       // probability that a read is suspended before a step
	TornWrites            float64       // probability that a crash tears a journal write
	Freezes               bool          // machines freeze together with their clocks
	// All wall clocks are set together; needs ClockPolls.
	Corrections bool
	// synchronized nodes keep polling their peers for the time
	ClockPolls bool
	RowCache   int64            // row cache size in bytes; 0 disables it
	Placement  PlacementOptions // placement settings and administrator activity
	Dormancy   Dormancy         // limits on loaded replicas
	Rollbacks  bool             // one disk is rolled back
	Txns       Transacting
	Focus      Focus
	// Calm is set for a focused run without faults, in which every read must make progress.
	Calm bool
	// Additions is set for a focused run in which the transactors' keys are counters.
	Additions bool
	// Finalize is when the nodes raise their cluster version, and the clients learn of it.
	Finalize   time.Duration
	Sessions   int       // number of clients with sessions
	Gateways   int       // number of clients that deliver requests with single-use IDs
	Creators   int       // number of clients that share an etcd keyspace
	Modes      bool      // an administrator keeps changing the mode
	Removals   bool      // etcd keyspaces are removed and used again
	Expiry     bool      // clients create, renew and read keys with short TTLs
	Queues     bool      // clients share a queue, and send etcd transactions that scan
	Spans      bool      // clients scan and delete a span of many small ranges
	Backups    bool      // a continuous backup runs
	Trace      io.Writer // receives the trace; may be nil
	Logs       bool      // the trace includes the nodes' logs
	Pieces     int       // divisor for entry and page sizes; 0 keeps the defaults
	BlindAfter int       // lookups after which puts are blind; 0 keeps the default, which is rare
}

// Derive computes a run's options from its seed.
func Derive(seed uint64) Options {
	o := deriveFeatures(seed)
	if chance(stream(seed, concernDormancyOptions+1<<8), 0.5) {
		o = withDormancy(o)
	}
	return o
}

// deriveFeatures draws all options except for the limits on loaded replicas.
func deriveFeatures(seed uint64) Options {
	o, r := baseOptions(seed), stream(seed, concernFeatures)
	o.TornWrites = r.Float64()
	o.Expiry, o.Modes = chance(r, 0.4), chance(r, 0.25)
	if chance(r, 0.4) {
		o.Gateways = 3
	}
	if chance(r, 0.5) {
		o.Creators = 1 + r.IntN(4)
	}
	if o.Removals = chance(r, 0.35); o.Removals && chance(r, 0.5) {
		o.FaultInterval *= 3 // reclaiming a keyspace is a merge, which needs every replica
	}
	if chance(r, 0.35) {
		o = withBackups(o)
	}
	if o.Queues = chance(r, 0.4); chance(r, 0.3) {
		o = withSpans(o)
	}
	return o
}

// withBackups adds a backup and a keyspace to a run. It has fewer clients and is shorter, because
// reading all stores for the comparison takes time.
func withBackups(o Options) Options {
	o.Backups, o.Creators = true, max(o.Creators, 1)
	o.Duration, o.Clients, o.Txns.Clients = 30*time.Second, 2, 2
	return o
}

// baseOptions draws the cluster, its faults and the basic workload. Runs that concentrate on one
// mechanism start from it.
func baseOptions(seed uint64) Options {
	r := stream(seed, concernNode+1)
	o := Options{
		Seed: seed, Nodes: 3 + r.IntN(3), Clients: 3 + r.IntN(4),
		Duration: 60 * time.Second, Think: between(r, 20, 400) * time.Millisecond,
		FaultInterval: between(r, 300, 2500) * time.Millisecond,
		Disk:          between(r, 50, 1000) * time.Microsecond,
		RangeSize:     32<<10 + r.Int64N(128<<10), BulkBytes: 1 << (6 + r.IntN(6)),
		MaxSplits: 4 + r.IntN(12), MaxLogBytes: 16<<10 + r.Int64N(256<<10),
		SnapshotInMemoryBytes: 100 << 10, BlindAfter: [...]int{0, 1, 1, 1, 4}[seed%5],
	}
	if chance(r, 0.3) {
		o.SnapshotInMemoryBytes = 1
	}
	o.Promise, o.SupportInterval, o.Drift = 250*time.Millisecond, 50*time.Millisecond, maxDrift
	if chance(r, 0.4) {
		o.Promise = between(r, 100, 1500) * time.Millisecond
		o.SupportInterval = o.Promise / time.Duration(3+r.IntN(5))
	}
	o.ReadPauses = r.Float64() * 0.1
	o.Freezes = chance(r, 0.25)
	if chance(r, 0.9) { // the binary has a row cache unless a flag disables it
		o.RowCache = 1 << 20
	}
	o.derivePlacement(stream(seed, concernPlacement))
	r = stream(seed, concernTxnOptions)
	o.Txns = Transacting{
		Clients: 2 + r.IntN(3), Think: between(r, 5, 150) * time.Millisecond,
		Deaths: 0.1 * r.Float64(), Reservations: seed%2 == 0,
	}
	if chance(r, 0.5) {
		o.Pieces = 512 << (4 * r.IntN(3))
	}
	if chance(r, 0.4) {
		o.Txns.PartBytes = 16 << r.IntN(5)
	}
	if chance(r, 0.4) {
		o.Txns.Mishaps = TargetedFaults(r.Uint32()) & AllTargetedFaults
		o.Txns.TargetedFaultEvery = between(r, 1000, 6000) * time.Millisecond
	}
	if r = stream(seed, concernSession); chance(r, 0.6) {
		o.Sessions = 1 + r.IntN(3)
	}
	if r = stream(seed, concernFinalize); chance(r, 0.25) {
		o.Finalize = between(r, 0, 90*time.Second)
	}
	return o
}

// PlacementOptions configures placement and the simulated administrators.
type PlacementOptions struct {
	Zones           int // number of zones; 0 if machines have no locality
	Replicas        int // default replication factor
	Spread          bool
	DeadAfter       time.Duration
	LongOutages     bool          // an outage may exceed DeadAfter
	MergeBelow      int64         // if 0, ranges merge only on request
	MergeAfter      time.Duration //
	LoadSplitOps    float64       // a negative value disables load-based splits
	RequestInterval time.Duration // mean time between administrator requests; 0 disables them
	// probability that the nemesis merges instead of injecting a fault
	Merges       float64
	FreezeFaults float64 // probability of a fault just after a range freezes
	// Replace adds a new machine and then decommissions another.
	Replace bool
}

// derivePlacement draws the placement options, and may add machines.
func (o *Options) derivePlacement(r *rand.Rand) {
	if chance(r, 0.15) {
		o.Nodes = min(maxMachines, o.Nodes+1+r.IntN(2))
	}
	p := PlacementOptions{
		Replicas: 3, DeadAfter: time.Minute, LoadSplitOps: -1,
		RequestInterval: between(r, 700, 4000) * time.Millisecond,
	}
	if chance(r, 0.5) {
		p.Zones = 2 + r.IntN(2)
		p.Spread = chance(r, 0.7)
	}
	if o.Nodes >= 5 && chance(r, 0.3) {
		p.Replicas = 5
	}
	if chance(r, 0.4) {
		p.DeadAfter, p.LongOutages = between(r, 7, 14)*time.Second, true
	}
	if chance(r, 0.4) {
		// Keep the merge threshold far below the split size, or ranges would split and merge
		// forever.
		p.MergeBelow, p.MergeAfter = o.RangeSize/5, between(r, 2, 12)*time.Second
	}
	if chance(r, 0.3) {
		p.LoadSplitOps = 3 + 20*r.Float64()
	}
	p.Replace = chance(r, 0.25)
	if chance(r, 0.15) {
		p.Merges = 0.5
	}
	p.FreezeFaults = 0.6 * r.Float64()
	o.Placement = p
}

// maxMachines limits the number of machines at the start of a run.
const maxMachines = 7

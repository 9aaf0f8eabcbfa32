package server

import (
	"errors"
	"fmt"
	"log/slog"
	"net"
	"runtime"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/nodelease"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/encfs"
)

// Limits on configuration values.
const (
	minRangeSize = 64 << 10
	// minDeadAfter is twice the time after which an unresponsive node becomes suspect. The
	// placement driver must stop using such a node before it replaces the node's replicas.
	minDeadAfter = 2 * defaults.SuspectAfter
	// With fewer peers, data cannot be balanced. With more, the limit has little use.
	minMaxPeers, maxMaxPeers = 8, 128
	minCache                 = 1 << 20
	maxValue                 = 16 << 20 // a value must fit in a log entry, and an entry in a frame
	maxLocality              = 16

	// Bounds for SupportDuration. With a shorter duration, any scheduling delay would make support
	// lapse. A longer one would slow failover, and a clock that advances past the timestamp ceiling
	// of a promise could end up further ahead than peers accept (R9k in docs/internals/leases.md).
	minSupport = 50 * time.Millisecond
	maxSupport = maxAhead - wallOffset
	// minSupportInterval keeps support requests cheaper than the heartbeats that they replace.
	minSupportInterval = 5 * time.Millisecond
	// minProgressInterval is the same as in etcd. Each etcd watch wakes up this often.
	minProgressInterval = 100 * time.Millisecond
	// requestsPerSupport is the minimum number of requests per support duration, so that one may be
	// late or lost.
	requestsPerSupport = 3
)

// Config configures a node. Zero values select the defaults of package defaults, unless noted
// otherwise.
type Config struct {
	// Listen is the gRPC address, as host:port.
	Listen string
	// Advertise is the address that other nodes and clients use. It defaults to Listen, and is
	// required if Listen has no host.
	Advertise string
	// AdvertiseClients is the address that clients use, if it differs from Advertise.
	AdvertiseClients string
	// HTTP is the address for metrics, health checks and profiles.
	HTTP string
	// API is the address of the public API, which is off if it is empty.
	API string
	// APIRequestTTL is how long the cluster remembers a request ID that this node receives.
	APIRequestTTL time.Duration
	// Etcd is the address of the etcd API, which is off if it is empty. EtcdAdvertise is the
	// address that etcd clients use; it defaults to Etcd.
	Etcd, EtcdAdvertise string
	// EtcdKeyspaces lists dedicated ports for etcd keyspaces, as NAME=HOST:PORT.
	EtcdKeyspaces []string
	// EtcdTLS configures TLS for the etcd ports.
	EtcdTLS EtcdTLS
	// EtcdQuota is the maximum size of an etcd keyspace in bytes.
	EtcdQuota int64
	// EtcdMaxTxnOps and EtcdMaxRequestBytes limit requests to keyspaces without their own limits.
	EtcdMaxTxnOps, EtcdMaxRequestBytes int64
	// EtcdProgressInterval is the time between progress notifications on idle etcd watches.
	EtcdProgressInterval time.Duration
	// Data is the data directory. It is required.
	Data string
	// Init bootstraps a cluster if Data is empty and no address in Join belongs to one.
	Init bool
	// ForceInit makes Init bootstrap a cluster even if another one has used this node, or Join
	// addresses refuse connections.
	ForceInit bool
	// InitRecord, if set, is a file outside Data in which the node notes that it has a cluster.
	// Init then bootstraps no other.
	InitRecord string
	// Join lists addresses of cluster members. The node uses them while Data is empty, and later
	// whenever no known member answers.
	Join []string
	// AutoInit makes Init wait for an answer from every other Join address even with ForceInit.
	AutoInit bool
	// Cluster and Node, if not 0, are the IDs that Data must belong to.
	Cluster uint64
	Node    ids.NodeID
	// Locality describes the node's location as key=value labels, from the widest to the narrowest.
	Locality []string

	// Certs is the node's certificate directory (see package certs). Without it, nothing is
	// encrypted and anyone who reaches the ports has full access.
	Certs string
	// Plaintext also allows connections without TLS, while a cluster migrates to Certs.
	Plaintext bool
	// Insecure allows ports that other machines can reach without TLS.
	Insecure bool
	// JoinToken is used to obtain a certificate from a cluster member if Certs has none.
	JoinToken string
	// AuditLog is the file for denied calls and administrative commands. If it is empty, they go to
	// Logger.
	AuditLog string
	// OpenHTTP also serves HTTP without TLS if Certs is set, to callers who have no permissions.
	OpenHTTP bool

	RangeSize     int64 // size in bytes above which a range is split
	MaxValueBytes int   // defaults to kv.DefaultMaxValueBytes
	// MemoryValueBytes, if not 0, is a lower limit on new values; see MemoryPlan.Value.
	MemoryValueBytes int
	CacheBytes       int64 // block cache
	RowCacheBytes    int64 // hot-row cache; 0 disables it
	// MaxLoadedReplicas is how many replicas stay in memory before idle ranges sleep. A negative
	// value means no limit.
	MaxLoadedReplicas int
	// OnDormant, if set, is called periodically with the number of dormant replicas.
	OnDormant func(replicas int)
	// OnOffHeap, if set, is called with each change of the memory that the Go runtime does not see.
	OnOffHeap func(delta int64)
	// StoreKeys encrypt the store. It is plain if there are none.
	StoreKeys encfs.Keys
	// AllowUnencrypted lets a new node without StoreKeys join a cluster that has encrypted nodes.
	AllowUnencrypted bool
	// EntryCacheBytes is the size of the Raft entry cache, and MemTableBytes that of a memtable.
	EntryCacheBytes int64
	MemTableBytes   int64
	// Resized, if set, returns the sizes that suit the memory limit at present. Every write calls
	// it, so it must be cheap and safe for concurrent use.
	Resized func() MemorySizes
	// ClientBytes is the memory budget for the in-flight requests of all clients.
	ClientBytes  int64
	QuorumReads  bool  // confirm every read with a quorum, to measure the benefit of leases
	ReserveBytes int64 // disk space that new data may not use
	Shards       int   // Raft workers; defaults to one per two cores
	UserRate     int   // requests per second per user; 0 means no limit
	NoFairShares bool  // start requests in arrival order, whichever tenant sends them
	ReadWorkers  int   // goroutines that run reads; defaults to GOMAXPROCS
	// SlowRequest is the duration from which a request enters the slow-request log. A negative
	// value disables the log.
	SlowRequest time.Duration
	// ReplicationFactor is the number of replicas of every range.
	ReplicationFactor int
	// SnapshotRate caps the bytes per second of snapshots and of reclaiming space. 0 means no cap.
	SnapshotRate int64
	// DeadAfter is how long a node may be silent, or a replica halted, before it is replaced.
	DeadAfter time.Duration
	// MergeBelow is the combined size below which two adjacent, lightly loaded ranges are merged.
	// It is at most half of RangeSize. 0 disables merging; the binary defaults to
	// defaults.MergeBelow.
	MergeBelow int64
	// MergeAfter is how long adjacent ranges must stay small and cold before they are merged.
	MergeAfter time.Duration
	// MaxPeers is how many other nodes a node shares ranges with, in a cluster of more than nine. A
	// negative value removes the limit.
	MaxPeers int
	// LoadSplitCPU (CPU time per second) and LoadSplitOps (requests per second) are the thresholds
	// for load-based splits. A negative value disables the threshold.
	LoadSplitCPU time.Duration
	LoadSplitOps float64

	// CheckEvery is how often the node runs a consistency check on one of the modified ranges that
	// it leads. A negative value disables the checks.
	CheckEvery time.Duration
	// ScrubEvery is the time in which the node reads all its files back from the disk. 0 or less
	// disables the scrub; the binary defaults to defaults.ScrubEvery.
	ScrubEvery time.Duration
	// AutoRepair lets a node with a corrupt store rejoin as a new node (see package repair). It
	// requires Serve. The binary sets it by default.
	AutoRepair bool

	GCWindow     time.Duration // how long old versions are kept
	DrainTimeout time.Duration // time limit for transferring leaders in a graceful stop

	// SupportDuration is how long peers promise, after each request, not to elect other leaders for
	// the ranges that this node leads. If the node fails, elections begin after this duration, less
	// up to one SupportInterval. It must be between 50 ms and 3 s, and defaults to
	// nodelease.DefaultDuration.
	SupportDuration time.Duration
	// SupportInterval is the time between support requests. It is at most a third of
	// SupportDuration, and defaults to nodelease.DefaultInterval.
	SupportInterval time.Duration

	// Machine replaces the network, the clock and the disk. Only tests set it.
	Machine Machine
	// suspectAfter overrides placement.Config.SuspectAfter. Only tests set it.
	suspectAfter time.Duration
	// MaintainEvery overrides the period of the ranges' maintenance. Only tests set it.
	MaintainEvery time.Duration
	// adminClock times admin retries, and handshakeClock times handshakeWait. Only tests set them.
	adminClock, handshakeClock func() time.Time
	// Newest overrides version.Newest, the highest supported cluster version. Only tests set it.
	Newest version.Cluster

	Logger  *slog.Logger
	Version string // shown in status and metrics
	Commit  string
	// Notice receives lines that describe what the node is waiting for. Ready is called once, when
	// the node starts serving. Both are optional, and are called from goroutines of Run.
	Notice func(line string)
	Ready  func(Info)
}

// Info describes a node that is ready.
type Info struct {
	Node     ids.NodeID
	Cluster  uint64
	Client   string // address for clients and nodes
	HTTP     string // HTTP address
	API      string // address of the public API; empty if it is off
	Data     string
	Origin   string // whether it bootstrapped, joined or restarted
	Nodes    []string
	Replicas int
	Leaders  int
	Took     time.Duration
	Version  string
	Commit   string
}

// WithDefaults returns the configuration with every default filled in.
func (c Config) WithDefaults() Config {
	setDefault(&c.Listen, defaults.Listen)
	setDefault(&c.HTTP, defaults.HTTP)
	setDefault(&c.APIRequestTTL, defaults.APIRequestTTL)
	setDefault(&c.EtcdQuota, defaults.EtcdQuota)
	setDefault(&c.EtcdMaxTxnOps, defaults.EtcdMaxTxnOps)
	setDefault(&c.EtcdMaxRequestBytes, defaults.EtcdMaxRequestBytes)
	setDefault(&c.EtcdProgressInterval, defaults.EtcdProgressInterval)
	setDefault(&c.RangeSize, defaults.RangeSize)
	setDefault(&c.MaxValueBytes, kv.DefaultMaxValueBytes)
	setDefault(&c.CacheBytes, defaults.CacheBytes)
	setDefault(&c.ClientBytes, defaults.ClientBytes)
	setDefault(&c.ReadWorkers, runtime.GOMAXPROCS(0))
	setDefault(&c.ReplicationFactor, defaults.ReplicationFactor)
	setDefault(&c.DeadAfter, defaults.DeadAfter)
	setDefault(&c.MergeAfter, defaults.MergeAfter)
	setDefault(&c.MaxLoadedReplicas, defaults.MaxLoadedReplicas)
	setDefault(&c.MaxPeers, defaults.MaxPeers)
	setDefault(&c.LoadSplitCPU, defaults.LoadSplitCPU)
	setDefault(&c.LoadSplitOps, defaults.LoadSplitOps)
	setDefault(&c.GCWindow, defaults.GCWindow)
	setDefault(&c.SlowRequest, defaultSlowRequest)
	setDefault(&c.CheckEvery, defaults.CheckEvery)
	setDefault(&c.DrainTimeout, defaults.DrainTimeout)
	setDefault(&c.SupportDuration, nodelease.DefaultDuration)
	setDefault(&c.SupportInterval, nodelease.DefaultInterval)
	setDefault(&c.Version, "unreleased")
	setDefault(&c.Newest, version.Newest)
	c.Machine = c.Machine.withDefaults()
	if c.handshakeClock == nil {
		c.handshakeClock = time.Now
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	if c.Notice == nil {
		c.Notice = func(string) {}
	}
	if c.Ready == nil {
		c.Ready = func(Info) {}
	}
	return c
}

func setDefault[T comparable](v *T, d T) {
	var zero T
	if *v == zero {
		*v = d
	}
}

// Validate checks a configuration whose defaults are filled in. The error joins all problems, each
// with the name of its flag.
func (c Config) Validate() error {
	var faults []error
	fault := func(ok bool, format string, args ...any) {
		if !ok {
			faults = append(faults, fmt.Errorf(format, args...))
		}
	}
	fault(c.Data != "", "--data is missing: specify the data directory")
	host, listens := c.address(&faults, "--listen", c.Listen, true)
	c.address(&faults, "--http", c.HTTP, true)
	c.otherAddresses(&faults)
	if c.Advertise != "" {
		c.address(&faults, "--advertise", c.Advertise, false)
	} else {
		ip := net.ParseIP(host)
		fault(!listens || host != "" && (ip == nil || !ip.IsUnspecified()),
			"--listen %s has no host that other nodes can reach: add --advertise HOST:PORT", c.Listen)
	}
	c.checkSecurity(fault)
	fault(len(c.Locality) <= maxLocality, "--locality has %d tiers; the maximum is %d",
		len(c.Locality), maxLocality)
	for _, l := range c.Locality {
		k, v, ok := strings.Cut(l, "=")
		fault(ok && k != "" && v != "", "--locality %q is not key=value", l)
	}
	fault(c.RangeSize >= minRangeSize, "--range-size is %d bytes; the minimum is %d",
		c.RangeSize, minRangeSize)
	fault(c.MaxValueBytes > 0 && c.MaxValueBytes <= maxValue,
		"--max-value-size is %d bytes; it must be between 1 and %d", c.MaxValueBytes, maxValue)
	fault(c.CacheBytes >= minCache, "--cache-size is %d bytes; the minimum is %d",
		c.CacheBytes, minCache)
	fault(c.RowCacheBytes == 0 || c.RowCacheBytes >= minCache,
		"--row-cache-size is %d bytes; it must be 0 or at least %d", c.RowCacheBytes, minCache)
	fault(c.ReplicationFactor > 0 && c.ReplicationFactor%2 == 1,
		"--replication is %d; it must be odd", c.ReplicationFactor)
	fault(c.DeadAfter >= minDeadAfter, "--dead-after is %v; the minimum is %v, because a node that is unresponsive for less time may only be restarting or paused", c.DeadAfter, minDeadAfter)
	fault(c.MergeBelow >= 0 && c.MergeBelow <= c.RangeSize/2,
		"--merge-below is %d bytes; it must be between 0 (never) and half of --range-size, %d",
		c.MergeBelow, c.RangeSize/2)
	fault(c.MergeAfter > 0, "--merge-after is %v; it must be positive", c.MergeAfter)
	fault(c.SnapshotRate == 0 || c.SnapshotRate >= minSnapshotRate,
		"--snapshot-rate is %d bytes per second; use at least 8MiB, because slower moves time out, or 0 for no cap", c.SnapshotRate)
	fault(c.MaxPeers < 0 || c.MaxPeers >= minMaxPeers && c.MaxPeers <= maxMaxPeers,
		"--max-peers is %d; it must be between %d and %d, or -1 for no limit",
		c.MaxPeers, minMaxPeers, maxMaxPeers)
	fault(c.GCWindow > 0, "--gc-window is %v; it must be positive", c.GCWindow)
	fault(c.DrainTimeout > 0, "--drain-timeout is %v; it must be positive", c.DrainTimeout)
	fault(c.SupportDuration >= minSupport && c.SupportDuration <= maxSupport,
		"--support-duration is %v; it must be between %v and %v, because lease support can advance a node's clock by that duration, and nodes reject peers whose clocks are too far ahead",
		c.SupportDuration, minSupport, maxSupport)
	fault(c.SupportInterval >= minSupportInterval &&
		c.SupportInterval*requestsPerSupport <= c.SupportDuration,
		"--support-interval is %v; it must be between %v and a third of --support-duration, %v",
		c.SupportInterval, minSupportInterval, c.SupportDuration/requestsPerSupport)
	fault(c.EtcdProgressInterval >= minProgressInterval,
		"--etcd-watch-progress-notify-interval is %v; the minimum is %v", c.EtcdProgressInterval,
		minProgressInterval)
	fault(c.APIRequestTTL >= time.Second && c.APIRequestTTL <= kv.MaxTTL,
		"--api-request-ttl is %v; it must be between 1s and 100 years", c.APIRequestTTL)
	fault(c.UserRate >= 0, "--user-rate is %d; it must not be negative", c.UserRate)
	fault(c.Shards >= 0, "--raft-workers is %d; it must not be negative", c.Shards)
	fault(c.ReadWorkers > 0, "--read-workers is %d; the minimum is 1", c.ReadWorkers)
	return errors.Join(append(faults, c.validateEtcdTLS(),
		keyspace.CheckMaxTxnOps("--etcd-max-txn-ops", c.EtcdMaxTxnOps),
		keyspace.CheckMaxRequestBytes("--etcd-max-request-bytes", c.EtcdMaxRequestBytes))...)
}

func (c *Config) checkSecurity(fault func(ok bool, format string, args ...any)) {
	fault(c.Certs != "" || !c.Plaintext, "--accept-plaintext requires --certs: without certificates, no connection uses TLS")
	fault(c.JoinToken == "" || c.Certs != "" && len(c.Join) > 0, "--join-token needs --certs, the directory for the certificate, and --join, the node that issues it")
	fault(c.Certs != "" || !c.OpenHTTP, "--open-http requires --certs: without certificates, HTTP is always open")
	fault(c.Certs == "" || !c.Insecure, "--insecure and --certs are mutually exclusive")
}

// otherAddresses validates the optional addresses.
func (c Config) otherAddresses(faults *[]error) {
	for _, a := range [...]struct{ name, addr string }{
		{"--etcd", c.Etcd}, {"--etcd-advertise", c.EtcdAdvertise},
		{"--advertise-clients", c.AdvertiseClients}, {"--api", c.API},
	} {
		if a.addr != "" {
			c.address(faults, a.name, a.addr, a.name == "--etcd" || a.name == "--api")
		}
	}
	for _, a := range c.Join {
		c.address(faults, "--join", a, false)
	}
	for _, k := range c.EtcdKeyspaces {
		name, addr, _ := strings.Cut(k, "=")
		if err := kv.CheckKeyspaceName(name); err != nil {
			*faults = append(*faults, fmt.Errorf("--etcd-keyspace %q is not NAME=HOST:PORT: %w", k, err))
			continue
		}
		c.address(faults, "--etcd-keyspace "+name+"=", addr, true)
	}
}

// address validates host:port and returns the host. A listen address may omit the host or use port
// 0.
func (c Config) address(faults *[]error, flag, addr string, listening bool) (host string, ok bool) {
	host, port, err := net.SplitHostPort(addr)
	switch {
	case err != nil:
		*faults = append(*faults, fmt.Errorf("%s %q is not host:port", flag, addr))
	case port == "" || !listening && (host == "" || port == "0"):
		*faults = append(*faults, fmt.Errorf("%s %q is missing a host or a port", flag, addr))
	default:
		ok = true
	}
	return host, ok
}

// Package defaults contains the default settings of a node that several packages share. For
// example, both ranges and placement use the range size.
package defaults

import "time"

// Addresses.
const (
	Listen = "127.0.0.1:7001" // for clients and other nodes
	HTTP   = "127.0.0.1:7081" // for metrics and health
)

// Sizes in bytes.
const (
	RangeSize = 64 << 20 // ranges are split above this size
	// EtcdQuota is the size limit of an etcd keyspace.
	EtcdQuota = 8 << 30
	// EtcdMaxTxnOps and EtcdMaxRequestBytes are etcd's default limits on a request.
	EtcdMaxTxnOps       = 128
	EtcdMaxRequestBytes = 1536 << 10
	// MergeShare is the range size divided by the size below which ranges are merged. It leaves
	// enough headroom that a few more writes do not split a merged range again.
	MergeShare = 4
	MergeBelow = RangeSize / MergeShare

	// LoadedReplicaBytes is about what an idle replica takes in memory. By default, loaded replicas
	// get 1/LoadedShare of a node's memory, which is taken to be 8 GiB if it is unknown.
	LoadedReplicaBytes = 15 << 10
	LoadedShare        = 10
	MaxLoadedReplicas  = 8 << 30 / LoadedShare / LoadedReplicaBytes

	CacheBytes      = 256 << 20 // block cache
	RowCacheBytes   = 64 << 20
	EntryCacheBytes = 64 << 20  // Raft log entries
	MemTableBytes   = 64 << 20  // buffered in memory before a flush
	ClientBytes     = 1 << 30   // client requests in flight
	ReserveBytes    = 512 << 20 // disk space kept free of new data
)

// Durations.
const (
	GCWindow     = 10 * time.Minute // how long old versions are kept
	CheckEvery   = time.Minute      // interval between replica consistency checks
	DrainTimeout = 20 * time.Second // time allowed for leadership transfers at shutdown

	// APIRequestTTL is how long a request ID of the public API is remembered.
	APIRequestTTL = 10 * time.Minute

	// EtcdProgressInterval is the time between progress notifications on an idle watch that
	// Kubernetes needs. etcd's default is ten minutes.
	EtcdProgressInterval = 5 * time.Second

	ScrubEvery = 30 * 24 * time.Hour // time in which a node reads all its files back

	// how long until an unresponsive node gets no new replicas or leaders
	SuspectAfter = 3 * time.Second
	DeadAfter    = 5 * time.Minute // how long until an unresponsive node's replicas are replaced
	MergeAfter   = time.Hour       // how long ranges must be small and cold before a merge
)

// ReplicationFactor is the number of replicas per range.
const ReplicationFactor = 3

// MaxPeers is how many other nodes a node shares ranges with, in a large cluster.
const MaxPeers = 16

// Thresholds for load-based splitting.
const (
	// LoadSplitCPU is the CPU time per second above which a range is split: a tenth of a core. It
	// targets expensive requests, mainly scans, because most of the cost of point requests is not
	// measured.
	LoadSplitCPU = 100 * time.Millisecond
	// LoadSplitOps is the rate of point requests per second above which a range is split: about 5%
	// of a small node's capacity. Ranges with that load can be spread evenly over a few nodes. A
	// lower threshold would reduce batching, because only writes to the same range share a Raft log
	// entry. At 2,500 writes per second, per-entry overhead already accounts for a quarter of the
	// cost.
	LoadSplitOps = 2500
)

// SnapshotSlots returns how many snapshots a node sends at once, and how many it receives. Each
// keeps up to one core busy.
func SnapshotSlots(cores int) int { return min(max(cores/4, 2), 8) }

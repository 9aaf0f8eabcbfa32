package server

import (
	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges"
	"github.com/flotilla-kv/flotilla/server/membudget"
)

// MemoryPlan divides a node's memory. The sizes are ceilings, not reservations: on a small node
// they add up to more than its memory. The block cache yields first, then the row cache
// (block_cache.go), and last the watches (membudget.Budget.ShedWatchesIfNeeded). The caches total
// less than half, because the garbage collector needs headroom. A test fills watches, caches and
// requests together (test/process/memory_plan_test.go).
//
// Three limits follow from these sizes, and take no further memory: the largest call and the number
// of calls (membudget.Budget), and the blocks that are loaded at once (blockLoads).
type MemoryPlan struct {
	// Runtime is the Go runtime's soft limit. The rest is mainly for the kernel's socket buffers.
	Runtime int64

	BlockCache, RowCache, EntryCache int64
	MemTable                         int64 // each of store.MaxMemTables
	LoadedReplicas                   int64 // at defaults.LoadedReplicaBytes each

	Requests int64
	// A running node derives these in the same way, from the budget for requests and from the
	// runtime's limit, because both can change.
	ChangeBuffers, Watches int64

	// Value is the largest value that clients may write. No budget covers the copies that Raft, the
	// journal, flushes and compactions make, so only the size of a value bounds them.
	Value int64
}

const (
	minMemory = 64 << 20 // below this, the shares would be too small to work
	// The row cache is meant for a few hot keys, and preallocates tables in proportion to its size.
	maxRowCacheBytes = 256 << 20
	// maxMemTableBytes bounds the journal that a restart replays. The engine's levels and tables
	// grow with the memtable, so a larger one makes compactions rewrite less.
	maxMemTableBytes = 256 << 20
	// A node needs about memoryPerValue times its largest value.
	memoryPerValue, minValueBytes = 100, 1 << 20
)

// PlanMemory returns the default sizes for a node that may use limit bytes.
func PlanMemory(limit int64) MemoryPlan {
	p := MemoryPlan{Runtime: limit - limit/8}
	limit = max(limit, minMemory)
	p.BlockCache = limit / 4
	p.RowCache = min(limit/16, maxRowCacheBytes)
	p.EntryCache = min(limit/16, defaults.EntryCacheBytes)
	p.MemTable = min(limit/32, maxMemTableBytes)
	p.LoadedReplicas = limit / defaults.LoadedShare
	p.Requests = min(limit/8, defaults.ClientBytes)
	p.ChangeBuffers = min(p.Requests, ranges.MaxChangeBufferBytes)
	p.Watches = int64(membudget.WatchLimit(p.Runtime, int(p.Requests)))
	// The steps are powers of two, and lie between the usual sizes of machines. Nodes of one
	// nominal size therefore agree, although their kernels report different amounts of memory.
	p.Value = kv.DefaultMaxValueBytes
	for p.Value > minValueBytes && p.Value*memoryPerValue > limit {
		p.Value /= 2
	}
	return p
}

// blockLoads returns how many of the largest blocks fit into an eighth of the node's memory. The
// budget for requests is that much on a small node, and half of the default block cache on any.
// MemoryPlan.Value does not bound a block, because a small node may store larger values.
func blockLoads(requests, blockCache int64) int64 {
	const minLoads = 4
	return max(max(requests, blockCache/2)/kv.DefaultMaxValueBytes, minLoads)
}

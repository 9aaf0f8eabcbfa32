package nodecmd

import (
	"cmp"
	"context"
	"fmt"
	"io/fs"
	"math"
	"path"
	"runtime/debug"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spf13/pflag"

	"github.com/flotilla-kv/flotilla/internal/cgroup"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/store"
)

// A process that exceeds its container's memory limit is killed, and the Go runtime is unaware of
// that limit: by default the heap grows to twice the live data, caches included. The node therefore
// follows the limit, passes it to the runtime, and sizes unconfigured caches by
// server.PlanMemory. A lower GOMEMLIMIT also counts as the limit, which lets several nodes share a
// machine.
//
// These smaller uses also depend on the limit:
//
//   - Flow-control window of a native stream: 4 MiB for other nodes, and for one client connection
//     per 64 MiB of available memory. Further clients get 1/2,048 of that memory, from 256 KiB to 4
//     MiB. A stream uploads one window per round trip.
//   - Flow-control window of a gRPC call to the public API or the etcd API: 1/4,096 of available
//     memory, from 128 KiB to 2 MiB. A larger request takes one more round trip.
//   - Compactions: About six copies of the largest value each. With the default block cache, at
//     most one runs per 384 MiB of memory.
//   - Blocks that are being read from disk: With the default block cache, one block of any size per
//     64 MiB of memory, and at least four. Blocks of up to 2 MiB share another 1/32 of the memory,
//     so hundreds of small reads can wait for the disk at once.
//   - Filter that lets gets skip the memtables: 1/8 of a memtable.
//
// The node follows a lower limit within a second, and a higher one within two. A cache whose size
// is given by a flag keeps that size. The memtables, the flow-control windows, and the limits on
// compactions, block reads and the response of an etcd transaction keep theirs until a restart.
// Each read or compaction of a large value holds one copy for each level of the engine.

// memoryCgroups locates the process's memory cgroups. root is the file system root.
func memoryCgroups(root fs.FS) *cgroup.Locator {
	return &cgroup.Locator{Root: root, Controller: "memory"}
}

// memoryLimit returns the minimum of the process's cgroup limits and the machine's memory, or 0 if
// it is unknown, as on systems without /proc.
//
// A cgroup is also bound by its ancestors. Version 1 reports their lowest limit, even if they are
// invisible. Version 2 has no such file, so only the visible ones count. See docs.kernel.org,
// admin-guide/cgroup-v2 and admin-guide/cgroup-v1/memory.
func memoryLimit(groups *cgroup.Locator) int64 {
	limit := int64(math.MaxInt64)
	// lower reads the number after key in a file. It ignores "max" and a missing file.
	lower := func(dir, file, key string, unit int64) (found bool) {
		data, _ := fs.ReadFile(groups.Root, path.Join(dir, file))
		for line := range strings.Lines(string(data)) {
			if rest, ok := strings.CutPrefix(line, key); ok {
				var n int64
				if _, err := fmt.Sscan(rest, &n); err == nil && n > 0 {
					limit = min(limit, n*unit)
					return true
				}
			}
		}
		return false
	}
	inherited := false // read only once, because memory.stat visits all of a cgroup's descendants
	for _, dir := range groups.Dirs() {
		lower(dir, "memory.max", "", 1)
		lower(dir, "memory.high", "", 1)
		if lower(dir, "memory.limit_in_bytes", "", 1) && !inherited {
			inherited = lower(dir, "memory.stat", "hierarchical_memory_limit ", 1)
		}
	}
	lower("proc", "meminfo", "MemTotal:", 1<<10)
	if limit == math.MaxInt64 {
		return 0
	}
	return limit
}

// softLimit returns GOMEMLIMIT, or math.MaxInt64 if it is not set. It treats 0 as no limit, because
// the runtime would otherwise collect garbage continuously.
func softLimit() int64 {
	if debug.SetMemoryLimit(-1) == 0 {
		debug.SetMemoryLimit(math.MaxInt64)
	}
	return debug.SetMemoryLimit(-1)
}

// lowerLimit returns the lower of the memory limit (0 if unknown) and the soft limit.
func lowerLimit(memory, soft int64) int64 {
	if soft < math.MaxInt64 && (memory == 0 || soft < memory) {
		return soft
	}
	return memory
}

// fitMemory sizes the unconfigured caches and the largest value as fractions of limit.
func fitMemory(c *server.Config, fs *pflag.FlagSet, limit int64) {
	if limit <= 0 {
		return
	}
	plan := server.PlanMemory(limit)
	// For some flags 0 selects the default; see warnAboutZeros.
	given := func(flag string) bool {
		return fs.Changed(flag) && fs.Lookup(flag).Value.String() != "0"
	}
	if !given("cache-size") {
		c.CacheBytes = plan.BlockCache
	}
	if !fs.Changed("row-cache-size") {
		c.RowCacheBytes = plan.RowCache
	}
	if !fs.Changed("max-loaded-replicas") {
		c.MaxLoadedReplicas = int(plan.LoadedReplicas / defaults.LoadedReplicaBytes)
	}
	if !given("max-value-size") {
		c.MemoryValueBytes = int(plan.Value)
	}
	c.EntryCacheBytes, c.MemTableBytes = plan.EntryCache, plan.MemTable
	c.ClientBytes = plan.Requests
}

// heapLimit returns the part of a memory limit that is left for the Go heap. If the engine
// allocates outside the heap, the block cache and memtables are subtracted. At least a quarter
// remains, or the runtime would collect garbage continuously.
func heapLimit(limit int64, c *server.Config, offHeap bool) int64 {
	if !offHeap {
		return limit
	}
	return max(limit-c.CacheBytes-store.MaxMemTables*c.MemTableBytes, limit/4)
}

// limitCheckEvery is how often the limit is read. A pod can be resized while it runs.
const limitCheckEvery = time.Second

// memoryFollower keeps the runtime and the node within the memory limit.
type memoryFollower struct {
	root     fs.FS
	flags    *pflag.FlagSet
	cfg      server.Config // as the node started
	explicit int64         // GOMEMLIMIT; see softLimit
	sizes    atomic.Pointer[server.MemorySizes]

	mu      sync.Mutex // guards the rest, once the follower has started
	limit   int64      // in effect; 0 if unknown
	offHeap int64      // see server.Config.OnOffHeap
}

// followMemory returns a follower for a node whose cfg fits limit, and sets cfg.Resized and
// cfg.OnOffHeap.
func followMemory(
	cfg *server.Config, root fs.FS, flags *pflag.FlagSet, limit int64,
) *memoryFollower {
	m := &memoryFollower{root: root, flags: flags, cfg: *cfg, explicit: softLimit(), limit: limit}
	m.sizes.Store(new(cfg.MemorySizes()))
	cfg.Resized = func() server.MemorySizes { return *m.sizes.Load() }
	cfg.OnOffHeap = func(delta int64) {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.offHeap += delta
		m.apply()
	}
	return m
}

// apply sizes the caches for m.limit, and sets the runtime's soft memory limit unless GOMEMLIMIT is
// lower. It returns the soft limit in effect, or 0 for no limit.
func (m *memoryFollower) apply() (soft int64) {
	c := m.cfg
	fitMemory(&c, m.flags, lowerLimit(m.limit, m.explicit))
	// The engine cannot resize its memtables, or enlarge its cache.
	c.MemTableBytes, c.CacheBytes = m.cfg.MemTableBytes, min(c.CacheBytes, m.cfg.CacheBytes)
	m.sizes.Store(new(c.MemorySizes()))
	if soft = m.explicit; m.limit > 0 {
		heap := heapLimit(max(m.limit-m.offHeap, m.limit/2), &c, engineIsOffHeap)
		soft = min(soft, server.PlanMemory(heap).Runtime)
		debug.SetMemoryLimit(soft)
	}
	if soft == math.MaxInt64 {
		return 0
	}
	return soft
}

// start applies the limit, and its changes until stop is called. It returns what apply does.
func (m *memoryFollower) start(ctx context.Context) (soft int64, stop func()) {
	soft = m.apply()
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx)) // a drain needs memory too
	var running sync.WaitGroup
	running.Go(func() { m.run(ctx) })
	return soft, func() {
		cancel()
		running.Wait()
	}
}

func (m *memoryFollower) run(ctx context.Context) {
	previous, groups := m.limit, memoryCgroups(m.root)
	_ = ctxtime.Every(ctx, limitCheckEvery, func() {
		// A file that could not be read looks like a higher limit, so that must be seen twice.
		now := memoryLimit(groups)
		limit := min(now, previous)
		m.mu.Lock()
		defer m.mu.Unlock()
		if previous = now; limit == 0 || limit == m.limit {
			return
		}
		m.limit = limit
		soft, sizes := m.apply(), m.sizes.Load()
		m.cfg.Logger.Info("the memory limit changed", "limit", sizeText(limit), "soft_limit", sizeText(soft),
			"block_cache", sizeText(sizes.CacheBytes), "row_cache", sizeText(sizes.RowCacheBytes),
			"max_value", valueText(cmp.Or(sizes.MemoryValueBytes, m.cfg.MaxValueBytes)))
		if memTables := store.MaxMemTables * m.cfg.MemTableBytes; memTables > limit/2 {
			m.cfg.Logger.Warn("the memtables are too large for the new memory limit: restart the node to resize them",
				"memtables", sizeText(memTables))
		}
	})
}

// expectedHeap estimates how far the heap grows in the first minutes, given the size of the store
// and the soft limit (0 for none). The block cache fills with the stored data, and the heap grows
// to twice its live size.
func expectedHeap(c *server.Config, stored, soft int64) int64 {
	const withoutData = 1 << 30 // memtables, requests and the other caches
	heap := withoutData + 2*min(stored, c.CacheBytes)
	if soft > 0 {
		heap = min(heap, soft-soft/4)
	}
	return heap
}

// valueText formats a size exactly.
func valueText(n int) string { return new(size(n)).String() }

// sizeText formats a size, rounded down to whole MiB.
func sizeText(n int64) string {
	if n == 0 {
		return "none"
	}
	s := size(n &^ (1<<20 - 1))
	return s.String()
}

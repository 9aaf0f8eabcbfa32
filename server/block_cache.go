package server

import (
	"context"
	"runtime/metrics"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
)

// The largest message has the same size on every node, and Raft, the journal and compactions each
// copy it. On a small node those copies leave the garbage collector too little room to keep up. So
// the block cache shrinks while live data exceeds two thirds of the runtime's memory limit. If that
// is not enough, the row cache shrinks too. Watches yield last.
const (
	heapCheckEvery = 100 * time.Millisecond
	// regrowSteps is the number of checks over which the cache grows back, since bursts recur.
	regrowSteps = 256
)

// cacheYield decides how much the block cache gives up.
type cacheYield struct {
	cache int64  // its size for the memory limit
	bytes int64  // what it has given up
	cycle uint64 // the collection that was seen last
	// exhausted is set from when it has given up all that it can, until it has grown back.
	exhausted bool
}

// update takes the runtime's limit, and the number and the live bytes of the last collection.
func (y *cacheYield) update(limit int64, cycle uint64, live int64) {
	// A cache that was configured to be large is no sign of a shortage.
	excess := live - max(limit/3*2, y.cache+limit/3)
	switch {
	case excess < 0:
		y.bytes = max(y.bytes-y.cache/regrowSteps, 0)
	case cycle != y.cycle:
		y.bytes = min(y.bytes+excess, y.cache/4*3)
	}
	y.cycle = cycle
	y.exhausted = y.bytes > 0 && (y.exhausted || y.bytes == y.cache/4*3)
}

// MemorySizes holds the fields of Config that can change while a node runs.
type MemorySizes struct {
	CacheBytes, RowCacheBytes, EntryCacheBytes, ClientBytes int64
	MaxLoadedReplicas, MemoryValueBytes                     int
}

// MemorySizes returns the sizes with which a node starts.
func (c *Config) MemorySizes() MemorySizes {
	return MemorySizes{
		c.CacheBytes, c.RowCacheBytes, c.EntryCacheBytes, c.ClientBytes,
		c.MaxLoadedReplicas, c.MemoryValueBytes,
	}
}

// apply returns sizes with the row cache's share. That shrinks in one step, which empties it.
func (y *cacheYield) apply(sizes MemorySizes) MemorySizes {
	if y.exhausted {
		sizes.RowCacheBytes /= 4
	}
	return sizes
}

// resize applies sizes, apart from the block cache's.
func (n *node) resize(to MemorySizes) {
	n.memory.SetLimit(to.ClientBytes)
	n.table.ResizeCaches(to.RowCacheBytes, to.ClientBytes)
	n.maxLoaded.Store(int64(to.MaxLoadedReplicas))
	n.store.ResizeEntryCache(to.EntryCacheBytes)
}

// resizeCaches applies Config.Resized and a cacheYield, and lets watches yield, until ctx is done.
func (n *node) resizeCaches(ctx context.Context) error {
	sizes, y := n.cfg.MemorySizes(), cacheYield{cache: n.cfg.CacheBytes}
	applied, shed, shrunk, restore := sizes, uint64(0), int64(0), func() {}
	s := []metrics.Sample{
		{Name: "/gc/gomemlimit:bytes"}, {Name: "/gc/cycles/total:gc-cycles"}, {Name: "/gc/heap/live:bytes"},
		{Name: "/memory/classes/heap/stacks:bytes"}, // up to 2/3 of an idle watch
	}
	return ctxtime.Every(ctx, heapCheckEvery, func() {
		if n.cfg.Resized != nil && n.cfg.Resized() != sizes {
			sizes = n.cfg.Resized()
			y = cacheYield{cache: min(sizes.CacheBytes, n.cfg.CacheBytes), cycle: y.cycle}
		}
		if n.cfg.OnDormant != nil {
			n.cfg.OnDormant(int(n.table.Dormancy().GetDormant()))
		}
		n.memory.ShedWatchesIfNeeded()
		if total := n.memory.WatchStats().Shed; total != shed {
			n.cfg.Logger.Warn("out of memory: closed the connections with the most watches; give this node more memory",
				"connections", total-shed)
			shed = total
		}
		metrics.Read(s)
		live := int64(s[2].Value.Uint64() + s[3].Value.Uint64())
		y.update(int64(s[0].Value.Uint64()), s[1].Value.Uint64(), live)
		if want := y.apply(sizes); want != applied {
			applied = want
			n.resize(want)
		}
		if by := n.cfg.CacheBytes - y.cache + y.bytes; by != shrunk {
			restore()
			shrunk, restore = by, n.store.ShrinkBlockCache(by)
		}
	})
}

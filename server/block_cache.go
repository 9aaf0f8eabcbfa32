package server

import (
	"context"
	"runtime/metrics"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
)

// The largest message has the same size on every node, and Raft, the journal and compactions each
// copy it. On a small node those copies leave the garbage collector too little room to keep up. So
// the block cache shrinks while live data exceeds two thirds of the runtime's memory limit.
const (
	heapCheckEvery = 100 * time.Millisecond
	// regrowSteps is the number of checks over which the cache grows back, since bursts recur.
	regrowSteps = 256
)

// cacheYield decides how much the block cache gives up.
type cacheYield struct {
	cache int64  // its configured size
	bytes int64  // what it has given up
	cycle uint64 // the collection that was seen last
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
}

// yieldBlockCache applies a cacheYield until ctx is done.
func (n *node) yieldBlockCache(ctx context.Context) error {
	y, restore := cacheYield{cache: n.cfg.CacheBytes}, func() {}
	s := []metrics.Sample{
		{Name: "/gc/gomemlimit:bytes"}, {Name: "/gc/cycles/total:gc-cycles"}, {Name: "/gc/heap/live:bytes"},
		{Name: "/memory/classes/heap/stacks:bytes"}, // up to 2/3 of an idle watch
	}
	return ctxtime.Every(ctx, heapCheckEvery, func() {
		metrics.Read(s)
		before := y.bytes
		live := int64(s[2].Value.Uint64() + s[3].Value.Uint64())
		y.update(int64(s[0].Value.Uint64()), s[1].Value.Uint64(), live)
		if y.bytes != before {
			restore()
			restore = n.store.ShrinkBlockCache(y.bytes)
		}
	})
}

package membudget

import (
	"cmp"
	"maps"
	"runtime/metrics"
	"slices"
	"time"
)

// Watches may take half of the node, but a small node needs more than the other half for its caches
// and a flood of large values, and much of that is the storage engine's, which no refusal limits.
// So watches yield when the node would otherwise be killed, and lose all its connections anyway.
const (
	// harmlessShare divides the watches' limit, to give the size up to which they never yield.
	harmlessShare = 4
	// shedShare divides it while they yield. Little may remain, because the memory of the closed
	// watches is freed only in pages that hold no other.
	shedShare = 32
	// shedFor is how long that lasts. Without it, the clients would reopen their watches at once.
	shedFor = 10 * time.Second
	// shedPause is how long large claims wait for the memory of the closed watches to be freed.
	shedPause = time.Second
)

// ShedWatchesIfNeeded must be called often, because memory also fills without any claim. If the
// node is about to run out, it lowers the watches' limit for shedFor, and closes connections until
// the rest are within it. Their clients can resume on another node, or on this one afterwards.
func (b *Budget) ShedWatchesIfNeeded() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.shedWatchesIfNeeded()
}

func (b *Budget) shedWatchesIfNeeded() {
	limit := b.fullWatchLimit()
	if b.WatchStats().Reserved <= limit/harmlessShare {
		return
	}
	if !b.runsOut(b.readLive()) {
		return
	}
	b.watches.shedUntil.Store(int64(b.now() + shedFor))
	victims := b.watches.chooseVictims(limit/shedShare, limit/essentialShare)
	if len(victims) == 0 {
		return
	}
	for _, c := range victims {
		b.evict(c)
	}
	b.pausedUntil = b.now() + shedPause
	time.AfterFunc(shedPause, func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.grant()
	})
}

// pauses reports whether a claim of n bytes must wait for the node to recover.
func (b *Budget) pauses(n int) bool { return n >= minPaced && b.now() < b.pausedUntil }

// Shedding reports whether watches yield at present.
func (b *Budget) Shedding() bool { return int64(b.now()) < b.watches.shedUntil.Load() }

// runsOut reports whether live data leaves the collector too little room to keep up, or the claims
// will not fit once they have been allocated and copied.
func (b *Budget) runsOut(limit, live int) bool {
	const messageCopies, liveWriteCopies = 4, 8
	expected := messageCopies*b.stats.Reserved + liveWriteCopies*max(b.held[execute], b.held[Write])
	// The largest message has the same size on every node. So a large node has room for a flood
	// beside its watches, once its caches have yielded.
	const floodBytes = 384 << 20
	watches := b.WatchStats().Reserved
	floodFits := watches+floodBytes+2*b.limit() < limit
	afterCachesYield := min(live, watches+limit/4)
	return live > limit-limit/12 || afterCachesYield+expected > limit && !floodFits
}

// readLive returns the runtime's memory limit, and the stacks plus what the last collection kept.
func readLive() (limit, live int) {
	s := []metrics.Sample{
		{Name: "/gc/gomemlimit:bytes"}, {Name: "/gc/heap/live:bytes"},
		{Name: "/memory/classes/heap/stacks:bytes"},
	}
	metrics.Read(s)
	return int(s[0].Value.Uint64()), int(s[1].Value.Uint64() + s[2].Value.Uint64())
}

// chooseVictims returns the connections without which the watches take at most limit bytes, plus
// extra for essential ones. Those with the most ordinary watches come first, so that few clients
// notice, and essential ones last.
func (all *watchCount) chooseVictims(limit, extra int) (victims []*Conn) {
	all.mu.Lock()
	defer all.mu.Unlock()
	excess := all.reserved.Total() - limit
	for _, conn := range all.conns {
		if conn.shed { // its watches are ending
			excess -= conn.total()
		} else if conn.ordinary == 0 {
			spared := min(conn.total(), extra)
			excess, extra = excess-spared, extra-spared
		}
	}
	if excess <= 0 {
		return nil
	}
	for _, c := range slices.SortedFunc(maps.Keys(all.conns), func(a, b *Conn) int {
		x, y := all.conns[a], all.conns[b]
		return cmp.Or(y.ordinary-x.ordinary, y.essential-x.essential)
	}) {
		if conn := all.conns[c]; excess > 0 && !conn.shed && c.socket != nil {
			conn.shed, excess = true, excess-conn.total()
			all.conns[c], victims = conn, append(victims, c)
			all.shed++
		}
	}
	return victims
}

package server

import (
	"context"
	"runtime"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/internal/throttle"
)

// minSnapshotRate lets the snapshots that placement queues for a node end before their operators
// time out.
const minSnapshotRate = 8 << 20

// snapshotSlots returns how many snapshots the node sends at once, and how many it receives.
func snapshotSlots() int { return defaults.SnapshotSlots(runtime.GOMAXPROCS(0)) }

// adjustThrottle makes snapshots and the reclaiming of space yield to requests.
func (n *node) adjustThrottle(ctx context.Context) error {
	for pause := time.Second; ctx.Err() == nil; {
		began := time.Now()
		ctxtime.Sleep(ctx, pause)
		var requests, syncs throttle.Latency
		requests.Count, requests.Sum = n.activity.Totals()
		syncs.Count, syncs.Sum = n.store.SyncTotals()
		pause = n.throttle.Adjust(time.Since(began), requests, syncs)
	}
	return nil
}

// yieldToSnapshots puts off the reclaiming of space while the node sends snapshots. Each move
// leaves a span to compact, and compacting them together rewrites the tables that they share only
// once.
func (n *node) yieldToSnapshots(ctx context.Context) {
	const maxPauses = 10
	for range maxPauses {
		if n.host.Metrics().SnapshotsOut == 0 || n.store.ShortOfSpace() {
			return
		}
		ctxtime.Sleep(ctx, reclaimEvery)
	}
}

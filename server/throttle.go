package server

import (
	"context"
	"runtime"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/server/internal/pool"
	"github.com/flotilla-kv/flotilla/server/internal/throttle"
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
		elapsed := time.Since(began)
		pause = min(n.throttle.Adjust(elapsed, requests, syncs),
			n.reclaiming.Adjust(elapsed, requests, syncs))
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

// gcBytesPerSecond converts the time of a page of garbage collection to bytes for the throttle. At
// the lowest rate, the pages thus take an eighth of one goroutine's time.
const gcBytesPerSecond = 8 * throttle.ReclaimFloor

// reclaimThrottle paces both steps that free deleted data: garbage collection, and compactions.
type reclaimThrottle struct {
	*throttle.Throttle
	waits *pool.Pool
	ended context.Context
	end   context.CancelFunc
}

func newReclaimThrottle() *reclaimThrottle {
	t := &reclaimThrottle{Throttle: throttle.New(throttle.ReclaimFloor, 0), waits: pool.New(1, 1)}
	t.ended, t.end = context.WithCancel(context.Background())
	return t
}

// paceGC implements ranges.Config.PaceGC.
func (n *node) paceGC(worked time.Duration, then func()) {
	t := n.reclaiming
	t.waits.Execute(func() {
		if !n.store.ShortOfSpace() && !n.host.AnyFull() { // a disk may have filled meanwhile
			// A longer page means that the process was paused. Wait fails only if the node stops.
			_ = t.Wait(t.ended, int(min(worked, time.Second).Seconds()*gcBytesPerSecond))
		}
		then()
	})
}

func (t *reclaimThrottle) run(ctx context.Context) error {
	context.AfterFunc(ctx, t.end)
	return t.waits.Run(ctx)
}

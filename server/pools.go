package server

import (
	"context"

	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/server/internal/pool"
)

// diskDepth is how many requests may wait for the disk at once, for each read worker.
const diskDepth = 8

// pools holds a worker pool for each kind of read, so that slow kinds do not delay quick ones.
type pools struct {
	reads      *pool.Pool // point reads
	lookups    *pool.Pool // gets and puts that wait for the disk
	scans      *pool.Pool
	rangeScans *pool.Pool // full-range scans
	gcPages    *pool.Pool // garbage collection
}

func newPools(workers int) pools {
	return pools{
		reads: pool.New(workers, maxReadBatch), lookups: pool.New(diskDepth*workers, 1),
		scans: pool.New(workers, 1), rangeScans: pool.New(workers+extraRangeScanWorkers, 1),
		gcPages: pool.New(workers, 1),
	}
}

func (p *pools) run(ctx context.Context) error {
	var group errgroup.Group
	for _, workers := range []*pool.Pool{p.reads, p.lookups, p.scans, p.rangeScans, p.gcPages} {
		group.Go(func() error { return workers.Run(ctx) })
	}
	return group.Wait()
}

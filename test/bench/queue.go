package main

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
)

const (
	jobLength = 50 * time.Millisecond
	// jobBatch is the number of jobs that one transaction enqueues.
	jobBatch = 2000
)

// queueSection measures workers that store each job's result in the transaction that finishes it.
// Jobs last by the wall clock, so it cannot measure in turns.
func queueSection(b *bench) {
	workers := orDefault(b.clients, 32)[0]
	s := b.newFlotilla(b.bin, "flotilla").withMemory(b.nodeMemory())
	s.launch()
	clients := make([]*client.Client, workers)
	for i := range clients {
		clients[i] = s.Open()
	}
	t := b.table(fmt.Sprintf("%d workers with jobs of %v, which allows %s a second; %s.",
		workers, jobLength, number(float64(workers)/jobLength.Seconds()), b.medians()),
		"backlog", "clients", "jobs/s", "server CPU µs/job", "started twice")
	layouts := [][]*client.Client{clients[:1], clients}
	needed := len(layouts) * b.runs * workers * int(b.duration/jobLength+2)
	for _, backlog := range slices.Compact([]int{needed, max(needed, b.records)}) {
		prefix := fmt.Appendf(nil, "jobs/%d/", backlog)
		q := recipes.NewQueue(clients[0], prefix)
		bodies := slices.Repeat([][]byte{make([]byte, b.valueSize)}, jobBatch)
		for left := backlog; left > 0; left -= jobBatch {
			b.must(q.Put(b.ctx, bodies[:min(left, jobBatch)]...))
		}
		s.awaitIdle()
		results := []series{{}, {}}
		for range b.runs {
			for i, layout := range layouts {
				s.runWorkers(results[i], layout, prefix, workers)
			}
		}
		for i, m := range results {
			t.row(count(backlog), count(len(layouts[i])), m.medianAndRange(throughput),
				m.median(serverCPU), m.sum(failures))
		}
	}
}

// runWorkers divides the workers among the clients, and runs them for -duration.
func (s *store) runWorkers(into series, clients []*client.Client, prefix []byte, workers int) {
	b := s.b
	ctx, cancel := context.WithTimeout(b.ctx, b.duration)
	defer cancel()
	var started sync.Map
	var finished, repeated atomic.Int64
	before, _ := s.Usage()
	b.must(inParallel(len(clients), len(clients), func(i int) error {
		c := clients[i]
		o := recipes.WorkOptions{Concurrency: workers / len(clients), Grace: time.Minute}
		handle := func(running context.Context, job *recipes.Job) error {
			if _, seen := started.LoadOrStore(job.ID, true); seen || job.Attempt > 1 {
				repeated.Add(1)
			}
			time.Sleep(jobLength)
			err := c.Txn(running, func(tx *client.Tx) error {
				tx.Put(fmt.Appendf(nil, "results/%s%d", prefix, job.ID), job.Body)
				return job.FinishIn(tx)
			})
			if err == nil && ctx.Err() == nil {
				finished.Add(1)
			}
			return err
		}
		return recipes.NewQueue(c, prefix).Work(ctx, o, handle)
	}))
	after, _ := s.Usage()
	into.add(throughput, float64(finished.Load())/b.duration.Seconds())
	into.add(serverCPU, float64((after-before).Microseconds())/float64(finished.Load()))
	into.add(failures, float64(repeated.Load()))
}

// Package pool runs short jobs, such as reads, on a fixed number of goroutines.
package pool

import (
	"context"
	"slices"
	"sync"
)

// maxQueued exceeds the number of reads that all streams normally have in flight. Above it, the
// submitter runs the job itself, which applies backpressure and loses no read.
const maxQueued = 1 << 16

// Pool is a worker pool. A goroutine per job would cost more than most reads do.
type Pool struct {
	workers int
	batch   int // maximum jobs that a worker takes at a time

	mu      sync.Mutex
	ready   sync.Cond // signaled when a job is queued or the pool stops
	queue   []func()
	head    int // queue[:head] has been taken
	idle    int // workers that wait for a job
	stopped bool
}

// New returns a pool whose workers each take up to batch jobs at a time.
func New(workers, batch int) *Pool {
	p := &Pool{workers: workers, batch: batch}
	p.ready.L = &p.mu
	return p
}

// Execute queues a job. If the pool is full or has stopped, it runs the job in the caller's
// goroutine, so that no request goes unanswered. It is safe for concurrent use.
func (p *Pool) Execute(job func()) {
	p.mu.Lock()
	if p.stopped || len(p.queue)-p.head >= maxQueued {
		p.mu.Unlock()
		job()
		return
	}
	p.queue = append(p.queue, job)
	p.mu.Unlock()
	p.ready.Signal()
}

// TryExecute starts a job if a worker is free for it, and reports whether it did.
func (p *Pool) TryExecute(job func()) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.stopped || len(p.queue)-p.head >= p.idle {
		return false
	}
	p.queue = append(p.queue, job)
	p.ready.Signal()
	return true
}

// Run runs the workers until ctx is done and the queue is empty.
func (p *Pool) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	for range p.workers {
		wg.Go(p.work)
	}
	<-ctx.Done()
	p.mu.Lock()
	p.stopped = true
	p.mu.Unlock()
	p.ready.Broadcast()
	wg.Wait()
	return nil
}

func (p *Pool) work() {
	batch := make([]func(), 0, p.batch)
	for {
		batch = p.take(batch[:0])
		if len(batch) == 0 {
			return
		}
		for i, job := range batch {
			job()
			batch[i] = nil
		}
	}
}

// take waits for jobs and takes a fair share of them. It returns nil when the pool has stopped.
func (p *Pool) take(batch []func()) []func() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for p.head == len(p.queue) {
		if p.stopped {
			return nil
		}
		p.idle++
		p.ready.Wait()
		p.idle--
	}
	// Leave jobs for the other workers, so that they do not wait behind a slow one.
	n := min(max(1, (len(p.queue)-p.head)/p.workers), p.batch)
	batch = append(batch, p.queue[p.head:p.head+n]...)
	clear(p.queue[p.head : p.head+n])
	p.head += n
	if 2*p.head >= len(p.queue) { // the queue may never become empty
		p.queue, p.head = slices.Delete(p.queue, 0, p.head), 0
	}
	return batch
}

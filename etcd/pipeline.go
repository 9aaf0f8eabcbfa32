package etcd

import (
	"context"
	"sync"
)

const (
	// streamWindow bounds the requests of one stream that are in progress together.
	streamWindow = 1024
	// Two limits bound those of all streams of a port. Beyond either, each stream still handles one
	// request at a time.
	//
	// pipelinedShare divides Server.requestLimit, for the requests in their first step. Each has a
	// goroutine, but ends within a timeout.
	pipelinedShare = 8
	// queuedFactor multiplies it, for the requests in either step. A client that does not read can
	// hold these forever, but one that waits for its turn takes only a few hundred bytes.
	queuedFactor = 4
)

// pipeline handles the requests of a stream concurrently, and responds in the order of their
// arrival. Some clients match responses to requests by that order alone.
//
// A request has two steps. The first may wait for the leader, and overlaps those of other requests.
// It returns the second, which responds, and runs after that of the previous request.
type pipeline struct {
	s     *Server
	owner string
	// fail receives the first error. Later requests must then only clean up; see failed.
	fail func(error)

	// failed is set once a request has failed. Only the second step of a request may read it.
	failed bool

	mu         sync.Mutex
	changed    sync.Cond           // signals closed, and the end of responding
	queue      []*pipelinedRequest // the requests in progress, in order
	responding bool                // a goroutine is running second steps
	closed     bool
}

type pipelinedRequest struct {
	respond func() error // nil during the first step
	counted bool         // in Server.queued
}

func (s *Server) newPipeline(ctx context.Context, fail func(error)) *pipeline {
	p := &pipeline{s: s, owner: callerOf(ctx).Owner(), fail: fail}
	p.changed.L = &p.mu
	return p
}

// submit begins a request, unless the pipeline is closed. It blocks while a limit is reached or a
// response is being sent, which stops the stream from being read. With alone, it also blocks until
// the request has ended.
func (p *pipeline) submit(alone bool, prepare func() (respond func() error)) (accepted bool) {
	s, r := p.s, &pipelinedRequest{}
	p.mu.Lock()
	for !p.closed && (p.responding || len(p.queue) >= streamWindow) {
		p.changed.Wait()
	}
	if p.closed {
		p.mu.Unlock()
		return false
	}
	r.counted = !alone && s.queued.Acquire(p.owner, s.requestLimit()*queuedFactor)
	p.queue = append(p.queue, r)
	p.mu.Unlock()
	if !r.counted || !s.pipelined.Acquire(p.owner, s.requestLimit()/pipelinedShare) {
		p.finish(r, prepare())
		p.flush()
		return true
	}
	s.running.Go(func() {
		respond := prepare()
		s.pipelined.Add(p.owner, -1)
		p.finish(r, respond)
	})
	return true
}

// finish ends a request's first step. It then runs the second steps that are due, unless another
// goroutine does.
func (p *pipeline) finish(r *pipelinedRequest, respond func() error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if r.respond = respond; p.responding || r != p.queue[0] {
		return
	}
	p.responding = true
	for len(p.queue) > 0 && p.queue[0].respond != nil {
		next := p.queue[0]
		p.mu.Unlock()
		if err := next.respond(); err != nil && !p.failed {
			p.failed = true
			p.fail(err)
		}
		if next.counted {
			p.s.queued.Add(p.owner, -1)
		}
		p.mu.Lock()
		p.queue[0], p.queue = nil, p.queue[1:]
	}
	if len(p.queue) == 0 {
		p.queue = nil // an idle stream keeps no array
	}
	p.responding = false
	p.changed.Broadcast()
}

// idle reports whether all requests so far have ended.
func (p *pipeline) idle() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.queue) == 0
}

// flush waits until all requests have ended.
func (p *pipeline) flush() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for len(p.queue) > 0 {
		p.changed.Wait()
	}
}

// close refuses further requests, and waits for those in progress.
func (p *pipeline) close() {
	p.mu.Lock()
	p.closed = true
	p.changed.Broadcast()
	p.mu.Unlock()
	p.flush()
}

package server

import (
	"context"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/ranges"
)

// A node drains as follows, so that clients see no interruption:
//
//  1. It announces that it is stopping: its health checks fail, and once load balancers have had
//     time to notice, the placement driver gives it no more leaders. It continues to serve.
//  2. It sends the clients of the etcd API and the public API to other nodes, and finishes their
//     calls (muxport.Port.Serve). Slow calls may finish during the next step.
//  3. It transfers all leaders, a few at a time (ranges.Handover). Requests for a range that is
//     being transferred are redirected to the new leader.
//  4. It keeps redirecting requests for drainGrace.
//  5. It tells clients to disconnect. They stop sending, receive all outstanding responses, and
//     close their streams, so no request is interrupted.
//  6. It closes the connections after flushTime, since responses may still be buffered.
//
// Each step has a time limit, so the node stops even if no other node can take over its leaders.

const (
	// drainEvery is how often a drain checks for finished transfers.
	drainEvery = 2 * time.Millisecond
	// drainStallTimeout ends a drain that has transferred no leader for this long.
	drainStallTimeout = 2 * time.Second
	// drainGrace is how long a node without leaders still redirects clients.
	drainGrace = 100 * time.Millisecond
	// disconnectTimeout is how long a node waits for its clients to disconnect.
	disconnectTimeout = 500 * time.Millisecond
	// portHeadStart is how long the leader transfers wait for the client ports to drain.
	portHeadStart = time.Second
	// flushTime is how long the connections may take to write their buffers.
	flushTime = 50 * time.Millisecond
)

// drain runs once, when the node is stopping, and returns when the process may exit.
func (n *node) drain(ctx context.Context) {
	delay := min(n.health.Stop(), n.cfg.DrainTimeout)
	if delay > 0 {
		n.cfg.Logger.Info("waiting for load balancers to notice the stop", "delay", delay)
		ctxtime.Sleep(ctx, delay)
	}
	n.draining.Store(true)
	n.reporter.wake.Give()
	for _, p := range n.s.clientPorts() {
		close(p.drain)
	}
	headStart, cancel := context.WithTimeout(ctx, portHeadStart)
	defer cancel()
	n.awaitClientPorts(headStart)
	began := time.Now()
	handing, cancel := context.WithTimeout(ctx, n.cfg.DrainTimeout)
	defer cancel()
	_, led := n.table.Counts()
	left := 0
	// a single node has no peer to transfer leaders to
	if len(n.registry.List()) > 1 && !n.s.skipHandover.Load() {
		left = n.handOver(handing, n.table.NewHandover())
	}
	if left > 0 {
		n.cfg.Logger.Warn("stopping while still leading ranges", "count", left)
	}
	handed := time.Since(began)
	n.awaitClientPorts(ctx)
	n.disconnectClients(ctx)
	n.flush(ctx)
	n.cfg.Logger.Info("drained", "leaders", led, "handed", handed, "took", time.Since(began))
}

// awaitClientPorts returns when the client ports have drained, or when ctx ends.
func (n *node) awaitClientPorts(ctx context.Context) {
	for _, p := range n.s.clientPorts() {
		select {
		case <-p.stopped:
		case <-ctx.Done():
		}
	}
}

// handOver transfers leaders until the node has led no range for drainGrace, progress stalls, or
// ctx is done. It returns the number of ranges that the node still leads.
func (n *node) handOver(ctx context.Context, h *ranges.Handover) (left int) {
	h.RoundTrip = n.roundTrip()
	began := time.Now()
	fewest, progress, empty := -1, began, time.Time{}
	for ctx.Err() == nil {
		now := time.Now()
		left = h.Step(now.Sub(began))
		switch {
		case left > 0:
			empty = time.Time{}
		case empty.IsZero():
			empty = now
		case now.Sub(empty) >= drainGrace:
			return 0
		}
		if fewest < 0 || left < fewest {
			fewest, progress = left, now
		}
		if now.Sub(progress) >= drainStallTimeout {
			break
		}
		ctxtime.Sleep(ctx, drainEvery)
	}
	return left
}

// disconnectClients tells all clients to disconnect, and waits for them.
func (n *node) disconnectClients(ctx context.Context) {
	n.kv.Leave()
	n.watch.Leave()
	ctx, cancel := context.WithTimeout(ctx, n.router.Extend(disconnectTimeout))
	defer cancel()
	for ctx.Err() == nil && n.kv.Streams()+n.watch.Streams() > 0 {
		ctxtime.Sleep(ctx, drainEvery)
	}
}

// flush closes idle connections once their buffers are written. It closes the remaining
// connections, which belong to other nodes, after flushTime.
func (n *node) flush(ctx context.Context) {
	var closing sync.WaitGroup
	closing.Go(n.grpc.GracefulStop) // returns no later than Stop
	ctxtime.Sleep(ctx, flushTime)
	n.grpc.Stop()
	closing.Wait()
}

package client

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/client/core"
)

// A client belongs to the cluster that answered Open: its versions, sessions and write IDs mean
// nothing elsewhere. Nodes of other clusters refuse it, which the core cannot tell from nodes that
// are down, so it would retry forever.
//
// One such refusal proves little, because the address of a dead member may have been reused. So the
// client then greets every address that it knows. If one of them refuses it and no node of its own
// cluster answers, it interrupts all calls and watches in flight. It remembers nothing: later calls
// fail in the same way, and succeed again if the client's own cluster was only down.

// Pauses between two such checks.
const (
	recheckReplaced = 50 * time.Millisecond
	recheckAlive    = time.Second
)

// clusterKey is the metadata in which a unary call names its cluster. Other clusters refuse it.
const clusterKey = "flotilla-cluster"

// isForeign reports whether an error says that a node belongs to another cluster. It compares
// texts, because released nodes send no other sign, and gRPC flattens the errors of handshakes.
func isForeign(err error) bool {
	if err == nil {
		return false
	}
	text := err.Error()
	for _, sign := range []string{
		"belongs to another cluster", "this node belongs to cluster", "another cluster than the token",
		"signed by another", "signed by unknown authority",
	} {
		if strings.Contains(text, sign) {
			return true
		}
	}
	return false
}

// rejectsClient reports whether a node will not serve this client, however often it retries. A new
// cluster with the old CA does not know the client's token, and says so before it says who it is.
func rejectsClient(err error) bool {
	return isForeign(err) || status.Code(err) == codes.Unauthenticated
}

// noteError starts a check in the background if a node has rejected the client.
func (c *Client) noteError(err error) {
	if !rejectsClient(err) || c.directory.clusterID() == 0 {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.mu.checking || c.mu.closed {
		return
	}
	c.mu.checking = true
	c.running.Go(func() {
		pause := recheckAlive
		if cause := c.checkCluster(); cause != nil {
			c.interrupt(cause)
			pause = recheckReplaced
		}
		select {
		case <-c.ctx.Done():
		case <-time.After(pause):
		}
		c.mu.Lock()
		defer c.mu.Unlock()
		c.mu.checking = false
	})
}

// checkCluster returns an error if a node rejects the client and no node of its cluster answers.
func (c *Client) checkCluster() (cause error) {
	ctx, cancel := context.WithCancel(c.ctx)
	defer cancel()
	addrs := c.directory.candidates()
	answers := make([]greeted, len(addrs))
	var wg sync.WaitGroup
	for i, addr := range addrs {
		wg.Go(func() {
			if answers[i] = (greeted{addr, c.greet(ctx, addr)}); answers[i].err == nil {
				cancel() // the cluster is alive
			}
		})
	}
	wg.Wait()
	var replaced, denied error
	for _, a := range answers {
		switch {
		case a.err == nil:
			return nil
		case isForeign(a.err):
			replaced = fmt.Errorf("%w: no node of cluster %016x answers, and at %s: %s; open a new client, and discard the versions and sessions of this one (if only the cluster's CA was rotated, they stay valid: update ca.crt)",
				ErrClusterReplaced, c.directory.clusterID(), a.addr, reason(a.err))
		case rejectsClient(a.err):
			denied = fmt.Errorf("%w: %s no longer accepts this client's credentials (were they revoked, or was the cluster replaced?): %s",
				ErrDenied, a.addr, reason(a.err))
		}
	}
	return cmp.Or(replaced, denied)
}

// interruption returns a context that the next interrupt cancels, with its cause. Callers that wait
// outside of do select on it.
func (c *Client) interruption() context.Context { return c.interrupted.Load().ctx }

type interruption struct {
	ctx    context.Context
	cancel context.CancelCauseFunc
}

func newInterruption() *interruption {
	ctx, cancel := context.WithCancelCause(context.Background())
	return &interruption{ctx, cancel}
}

// interrupt ends all calls and watches in flight.
func (c *Client) interrupt(cause error) {
	c.interrupted.Swap(newInterruption()).cancel(cause)
	c.step(func(k *core.Core, now time.Duration) { c.cancelWaitingLocked(k, now, cause) })
}

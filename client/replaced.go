package client

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/refusal"
)

// A client is bound to the cluster that responded to Open, because its versions, sessions and write
// IDs are not valid in any other. Nodes of other clusters reject the client. The core cannot
// distinguish that from nodes being down, so it would retry forever.
//
// A single rejection is not conclusive, because a dead member's address may have been reused. The
// client therefore contacts every address it knows. If one of them rejects the client and no node
// of its own cluster responds, it interrupts all calls and watches in flight. The result is not
// remembered: later calls fail in the same way, or succeed if the original cluster was only
// temporarily down.

// Minimum delay before the next check, after finding the cluster replaced or still alive.
const (
	recheckReplaced = 50 * time.Millisecond
	recheckAlive    = time.Second
)

// clusterKey is the gRPC metadata key for the cluster ID of a unary call. Other clusters reject the
// call.
const clusterKey = "flotilla-cluster"

var errOtherCluster = errors.New("the node belongs to another cluster")

// ClusterID returns the ID of the client's cluster, as in "flotilla status -o json". A [Version] is
// valid only in the cluster that issued it, so a [Position] includes the ID.
func (c *Client) ClusterID() string { return fmt.Sprintf("%016x", c.directory.clusterID()) }

// isForeign reports whether an error means that the node belongs to another cluster.
func isForeign(err error) bool {
	switch refusal.Of(err) {
	case refusal.OtherCluster, refusal.ClientCluster, refusal.OtherCA, refusal.UnknownToken:
		return true
	}
	// Credentials from WithDialOptions add no reason, so only the text of crypto/x509 is left.
	return errors.Is(err, errOtherCluster) ||
		err != nil && strings.Contains(err.Error(), x509.UnknownAuthorityError{}.Error())
}

// rejectsClient reports whether an error means that the node will never serve this client.
// Authentication errors count, because a new cluster that reuses the old CA rejects the client's
// token before revealing its cluster ID.
func rejectsClient(err error) bool {
	return isForeign(err) || rejectsCredentials(err)
}

func rejectsCredentials(err error) bool {
	return status.Code(err) == codes.Unauthenticated || refusal.Of(err) == refusal.Revoked
}

// noteError checks in the background whether the cluster was replaced, if err shows that a node
// rejected the client.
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
		if cause := c.checkCluster(c.ctx); cause != nil {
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
func (c *Client) checkCluster(ctx context.Context) (cause error) {
	ctx, cancel := context.WithCancel(ctx)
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
			replaced = fmt.Errorf("%w: no node of cluster %016x responds, and %s reports: %s; open a new client, and discard this one's versions and sessions (if only the cluster's CA was rotated, they remain valid: update ca.crt)",
				ErrClusterReplaced, c.directory.clusterID(), a.addr, reason(a.err))
		case rejectsClient(a.err):
			denied = fmt.Errorf("%w: %s no longer accepts this client's credentials (were they revoked, or was the cluster replaced?): %s",
				ErrDenied, a.addr, reason(a.err))
		}
	}
	return cmp.Or(replaced, denied)
}

// interruption returns a context that is cancelled by the next call to interrupt. Any code that
// blocks outside Client.do must select on it.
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

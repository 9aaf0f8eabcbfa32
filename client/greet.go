package client

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/refusal"
)

// Open contacts all endpoints at once, because they may belong to two clusters, and a client that
// took the quickest would use either. It cannot wait for an endpoint whose machine is down. So it
// gives the others only a moment after the first answer, and checks later answers in the
// background. An endpoint that rejects the credentials is no rival, since the client cannot use it.

const (
	// greetHedge is how long the client waits for an endpoint before it settles for another.
	greetHedge = 100 * time.Millisecond
	// greetGrace is the least time that the other endpoints get after the first answer. They get as
	// long again as that took, up to greetHedge.
	greetGrace = 25 * time.Millisecond
)

// greeting is one attempt to contact all endpoints.
type greeting struct {
	addrs    []string
	answers  chan greeted     // has room for all
	results  map[string]error // of the endpoints that have answered or failed
	quickest time.Duration    // until the first success; 0 before it
}

// greetAll contacts the endpoints, and records their errors in why.
func (c *Client) greetAll(ctx context.Context, why map[string]string) *greeting {
	addrs, began := c.directory.candidates(), c.now()
	g := &greeting{
		addrs: addrs, answers: make(chan greeted, len(addrs)), results: map[string]error{},
	}
	for _, addr := range addrs {
		if why[addr] == "" {
			why[addr] = "no response"
		}
		c.running.Go(func() { g.answers <- greeted{addr, c.greet(c.ctx, addr)} })
	}
	var enough <-chan time.Time
	for len(g.results) < len(addrs) {
		select {
		case <-ctx.Done():
			return g
		case <-enough:
			return g
		case a := <-g.answers:
			elapsed := c.now() - began
			if g.results[a.addr] = a.err; a.err != nil {
				why[a.addr] = reason(a.err)
			} else if g.quickest == 0 {
				g.quickest = max(elapsed, 1)
			}
			if g.quickest != 0 {
				end := g.quickest + min(max(g.quickest, greetGrace), greetHedge)
				if _, known := g.results[addrs[0]]; !known {
					end = max(end, greetHedge)
				}
				enough = time.After(end - elapsed)
			}
		}
	}
	return g
}

func succeeded(err error) bool { return err == nil }

// first returns the first endpoint whose result matches, or "".
func (g *greeting) first(match func(error) bool) string {
	for _, addr := range g.addrs {
		if err, known := g.results[addr]; known && match(err) {
			return addr
		}
	}
	return ""
}

// finalError returns the kind of Open's error if retrying is pointless: all endpoints have rejected
// the credentials, or one runs a release that is too old.
func (g *greeting) finalError() error {
	denied := 0
	for _, err := range g.results {
		if rejectsCredentials(err) {
			denied++
		}
	}
	switch {
	case denied == len(g.addrs):
		return ErrDenied
	case g.first(func(err error) bool { return errors.Is(err, errOldNode) }) != "":
		return ErrInvalid
	}
	return nil
}

// conflict returns an error if two clusters have answered.
func (g *greeting) conflict() error {
	own, other := g.first(succeeded), g.first(func(err error) bool {
		return errors.Is(err, errOtherCluster) || refusal.Of(err) == refusal.OtherCluster
	})
	if own == "" || other == "" {
		return nil
	}
	return twoClustersError(fmt.Sprintf("the endpoints %s and %s belong to two clusters: remove the wrong one, or stop its node", own, other))
}

// twoClustersError matches ErrClusterReplaced, because it too needs a new client.
type twoClustersError string

func (e twoClustersError) Error() string { return string(e) }

// Is supports errors.Is.
func (twoClustersError) Is(target error) bool { return target == ErrClusterReplaced }

// checkLateAnswers fails all calls from the moment that a slow endpoint names a second cluster.
func (c *Client) checkLateAnswers(g *greeting) {
	for len(g.results) < len(g.addrs) {
		a := <-g.answers // Close ends the calls
		g.results[a.addr] = a.err
		if err := g.conflict(); err != nil {
			c.step(func(*core.Core, time.Duration) { c.mu.conflict = err })
			c.interrupt(err)
			return
		}
	}
}

// greetFirst contacts the known addresses in order, moving on when one fails or is slow. It returns
// the first that responds, or "".
func (c *Client) greetFirst(ctx context.Context) string {
	left := c.directory.candidates()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	answers, open := make(chan greeted, len(left)), 0
	greet := func() {
		if len(left) > 0 {
			addr := left[0]
			left, open = left[1:], open+1
			c.running.Go(func() { answers <- greeted{addr, c.greet(ctx, addr)} })
		}
	}
	hedge := time.NewTicker(greetHedge)
	defer hedge.Stop()
	for greet(); open > 0; greet() {
		select {
		case <-ctx.Done():
			return ""
		case <-hedge.C:
		case a := <-answers:
			if open--; a.err == nil {
				c.directory.answered(a.addr)
				return a.addr
			}
		}
	}
	return ""
}

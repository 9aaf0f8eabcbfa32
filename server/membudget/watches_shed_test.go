package membudget

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

// watchingNode is a node of 512 MiB whose clients' watches have filled their limit.
type watchingNode struct {
	*Budget
	live                    int
	most, fewer, few, peers watchingClient
}

type watchingClient struct {
	reader
	watch *Watch
}

func (c watchingClient) evicted() bool { return c.Conn.socket.(link).ctx.Err() != nil }

func newWatchingNode(t *testing.T) *watchingNode {
	n := &watchingNode{Budget: New(64 * mib), live: 300 * mib}
	n.readLive = func() (limit, live int) { return 448 * mib, n.live }
	open := func(cost WatchCost) watchingClient {
		c := connect(t.Context(), n.Budget, mib)
		watch, err := c.AdmitWatch(cost)
		if err != nil {
			t.Fatal(err)
		}
		return watchingClient{c, watch}
	}
	n.most, n.fewer = open(WatchCost{Bytes: 100 * mib}), open(WatchCost{Bytes: 70 * mib})
	n.most.watch.SetExtra(50 * mib)
	n.few, n.peers = open(WatchCost{Bytes: 4 * mib}), open(WatchCost{Bytes: 30 * mib, Essential: true})
	return n
}

func (n *watchingNode) expectShed(t *testing.T, want bool) {
	t.Helper()
	if n.most.evicted() != want || n.fewer.evicted() != want || n.few.evicted() || n.peers.evicted() {
		t.Fatalf("closed: %v, %v, %v and %v; want the first two: %v",
			n.most.evicted(), n.fewer.evicted(), n.few.evicted(), n.peers.evicted(), want)
	}
}

func TestWatchesYieldOnlyWhenTheNodeWouldRunOut(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		live, bytes int
		stage       Stage
		shed        bool
	}{
		"idle":                           {300, 0, Call, false},
		"a large response":               {300, 30, Call, false},
		"a huge response":                {300, 48, Call, true},
		"a huge response, caches unused": {250, 48, Call, false},
		"the largest value":              {300, 8, Write, false},
		"a huge commit":                  {300, 16, Write, true},
		"memory that no claim holds":     {420, 0, Call, true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := newWatchingNode(t)
				n.live = c.live * mib
				claim := n.ConnAt(nil).Claim(c.stage)
				defer claim.Release()
				if c.bytes == 0 {
					n.ShedWatchesIfNeeded()
				} else if err := claim.TryGrow(c.bytes * mib); err != nil {
					t.Fatal(err)
				}
				n.expectShed(t, c.shed)
			})
		})
	}
}

func TestSheddingPausesLargeCallsAndKeepsWatchesOutForAWhile(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n, began := newWatchingNode(t), time.Now()
		n.live = 420 * mib
		n.ShedWatchesIfNeeded()
		n.ShedWatchesIfNeeded() // the watches that are ending still count
		n.expectShed(t, true)
		n.most.watch.Release()
		n.fewer.watch.Release()

		claim := n.ConnAt(nil).Claim(Call)
		defer claim.Release()
		if err := claim.TryGrow(mib / 2); err != nil {
			t.Errorf("an ordinary call: %v", err)
		}
		if err := claim.Grow(t.Context(), mib); err != nil || time.Since(began) != shedPause {
			t.Errorf("a large call waited %v: %v", time.Since(began), err)
		}
		reopen := WatchCost{Bytes: 44 * mib}
		if _, err := n.ConnAt(nil).AdmitWatch(reopen); !errors.Is(err, ErrTooManyWatches) {
			t.Errorf("a client reopened its watches at once: %v", err)
		}
		time.Sleep(shedFor / 2)
		n.ShedWatchesIfNeeded() // memory is still short, but not for the watches
		time.Sleep(shedFor / 2)
		if _, err := n.ConnAt(nil).AdmitWatch(reopen); err != nil || n.WatchStats().Shed != 2 {
			t.Errorf("afterwards: %v, %+v", err, n.WatchStats())
		}
	})
}

func TestNoWatchesAreClosedWhileTheCachesCanYieldEnough(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct{ memory, live, watches, claimed int }{
		"a flood on a large node":            {8192, 4800, 4000, 1000},
		"the largest list, and a full cache": {512, 298, 70, 56},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				b := New(int64(c.memory / 8 * mib))
				b.readLive = func() (limit, live int) { return c.memory / 8 * 7 * mib, c.live * mib }
				conn := connect(t.Context(), b, mib)
				if _, err := conn.AdmitWatch(WatchCost{Bytes: c.watches * mib}); err != nil {
					t.Fatal(err)
				}
				claim := b.ConnAt(nil).Claim(Call)
				defer claim.Release()
				if err := claim.TryGrow(c.claimed * mib); err != nil || b.WatchStats().Shed > 0 {
					t.Errorf("%v, %+v", err, b.WatchStats())
				}
			})
		})
	}
}

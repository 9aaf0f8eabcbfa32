package ranges

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// ageLocks makes the left range's locks older by more than d.
func (p *pair) ageLocks(d time.Duration) {
	p.wall += d.Milliseconds() + 1
	p.leader(p.left).table.CheckTransactions()
	p.runUntilIdle()
}

func TestNothingQueuesBehindAStalledLock(t *testing.T) {
	t.Parallel()
	p := newPair(t, func(c *Config) { c.ResolveTxn = func(a AbandonedTxn) { a.Awaits(9) } })
	n := p.leader(p.left)
	at := n.do(p.lockRequest("b", "one", 0)).Timestamp
	p.ageLocks(abandonedAfter)
	p.ageLocks(lockWaitTimeout)
	const want = "unavailable range r9"
	for _, req := range []*kv.Request{
		n.putRequest("b", "two"),
		{Verb: kv.VerbAtomic, Ops: []kv.Op{{Key: key("b")}, {Key: key("c")}}, Identity: n.identity()},
		{Verb: kv.VerbLock, Anchor: key("b"), Ops: []kv.Op{{Key: key("b")}}, Identity: n.identity()},
		{Verb: kv.VerbDeleteRange, Key: key("a"), End: key("d"), Timestamp: at, Identity: n.identity()},
		{Verb: kv.VerbReserve, Key: key("a"), Ticket: 1, Checks: []kv.Check{{Key: key("a"), End: key("d")}}},
	} {
		if resp := n.do(req); !strings.Contains(resp.Message, want) {
			t.Errorf("%v: %+v", req.Verb, resp)
		}
		n.put("c", "free")
	}
	if got := n.table.StalledLocks(); !strings.Contains(got, want) {
		t.Errorf("the node reports %q", got)
	}
	n.do(p.resolveRequest("b", 0, 0))
	p.ageLocks(0)
	if got := n.table.StalledLocks(); got != "" {
		t.Errorf("without locks, the node reports %q", got)
	}
}

// A reader that was told to repeat its round would hold the other keys again and again.
func TestAReaderOfAStalledLockHoldsNoWriter(t *testing.T) {
	t.Parallel()
	p := newPair(t, nil)
	n := p.leader(p.left)
	n.do(p.lockRequest("b", "one", 0))
	p.ageLocks(lockWaitTimeout)
	c := n.stamp()
	hold := holdRequest("a", 1, c)
	hold.Checks = []kv.Check{{Key: key("a"), End: key("d")}}
	if n.run(hold).count == 0 || n.run(n.putRequest("c", "free")).count == 0 {
		t.Error("the hold waits for the lock, and blocks other keys")
	}
	wantCode(t, n.do(checkOf(&kv.Request{Since: c, Timestamp: c}, hold.Checks[0])), kv.CodeOverloaded)
}

func TestSplitsAndMergesGiveWayToASlowLock(t *testing.T) {
	t.Parallel()
	p := newPair(t, nil)
	n := p.leader(p.left)
	n.do(p.lockRequest("b", "one", 0))
	var err error
	n.table.Split(p.left, key("f"), func(_, _ *metapb.RangeDescriptor, e error) { err = e })
	p.runUntilIdle()
	p.ageLocks(slowLockAge)
	n.put("c", "free")
	merge := n.startMerge(p.left, p.right)
	p.tick(3)
	n.put("c", "free")
	if !errors.Is(err, ErrBusy) || !errors.Is(merge.err, ErrBusy) {
		t.Errorf("split: %v; merge: %v", err, merge.err)
	}
}

func TestGCBehindALockBlocksNoOtherKey(t *testing.T) {
	t.Parallel()
	p := newPair(t, nil)
	n := p.leader(p.left)
	for _, k := range []string{"a", "b", "c"} {
		n.put(k, "old")
		n.do(&kv.Request{Verb: kv.VerbDelete, Key: key(k), Identity: n.identity()})
	}
	p.wall += defaults.GCWindow.Milliseconds()
	wantCode(t, n.do(p.lockRequest("b", "one", 0)), kv.CodeOK)
	n.startGC()()
	p.runUntilIdle()
	n.put("a1", "free")
	n.put("c1", "free")
	p.ageLocks(lockWaitTimeout)
	n.do(p.resolveRequest("b", 0, 0))
	if s := p.stats(p.left); s.Tombstones != 0 {
		t.Errorf("the pass did not continue after the lock: %+v", s)
	}
	p.nothingLeft()
}

// Slow transactions on b and d overlap, and end below the versions that other watches have seen.
func TestWatchesWaitOnlyForLocksOnTheirKeys(t *testing.T) {
	t.Parallel()
	for seed := range uint64(4) {
		p, random := newPair(t, nil), rand.New(rand.NewPCG(seed, 0))
		if seed%2 == 0 {
			p.lease = trueLease
		}
		n := p.leader(p.left)
		began := n.put("c", "first")
		var free, covering []*watcher
		held := map[string]*kv.Request{}
		for step := range 24 {
			if step%8 == 1 {
				free = append(free, p.watch("c", "d", began))
				covering = append(covering, p.watch("a", "m", began), p.watch("b", "c1", began))
			}
			k := []string{"b", "d"}[random.IntN(2)]
			if resolve := held[k]; resolve != nil {
				wantCode(t, n.do(resolve), kv.CodeOK)
			}
			p.id = n.identity()
			at := n.do(p.lockRequest(k, fmt.Sprint(step), 0)).Timestamp
			held[k] = p.resolveRequest(k, kv.FlagCommit*uint8(random.IntN(2)), at)
			for _, x := range covering {
				x.read(random.IntN(4))
			}
			n.put("c", "before the lock is slow")
			for _, x := range free {
				x.read(1)
			}
			p.ageLocks(slowLockAge)
			n.put("c", "afterwards")
			for _, x := range free {
				x.check()
			}
			if len(covering) > 0 && step > 8 {
				wantJustBelow(t, covering[0], n.table.replica(p.left).txns.lowest())
			}
		}
		for _, k := range []string{"b", "d"} {
			n.do(held[k])
		}
		for _, x := range covering {
			x.check()
		}
	}
}

func wantJustBelow(t *testing.T, x *watcher, lock hlc.Timestamp) {
	t.Helper()
	x.read(100)
	if at := x.progress(); at != lock-1 {
		t.Fatalf("a watch of a key that is locked at %d has reached %d", lock, at)
	}
}

// Each entry keeps its request's values in memory, and a lock may stall for hours.
func TestResolvedLocksDoNotAccumulateBehindAStalledLock(t *testing.T) {
	t.Parallel()
	p := newPair(t, nil)
	n := p.leader(p.left)
	stalled := n.do(p.lockRequest("b", "one", 0)).Timestamp
	for range 10 {
		p.id = n.identity()
		at := n.do(p.lockRequest("d", "two", 0)).Timestamp
		wantCode(t, n.do(p.resolveRequest("d", kv.FlagCommit, at)), kv.CodeOK)
	}
	if txns := &n.table.replica(p.left).txns; len(txns.order) != 1 || txns.lowest() != stalled {
		t.Errorf("%d lock requests from %d on, want 1 at %d", len(txns.order), txns.lowest(), stalled)
	}
}

// A lock may become a version above every local timestamp, if another range has a faster clock.
func TestAViewsCoverageAwaitsALockOrOmitsOnlyItsKey(t *testing.T) {
	t.Parallel()
	p := newPair(t, func(c *Config) { c.ResolveTxn = func(a AbandonedTxn) { a.Awaits(9) } })
	n := p.leader(p.left)
	request := func() *kv.Request {
		return &kv.Request{Verb: kv.VerbNodeTimestamp, Flags: kv.FlagBrief, Key: key("a"), End: key("e")}
	}
	want := func(resp *kv.Response, atLeast hlc.Timestamp, bounds ...string) {
		t.Helper()
		var got []string
		for _, s := range resp.Spans() {
			got = append(got, string(s.Key[1:]), string(s.End[1:]))
		}
		if !slices.Equal(got, bounds) || resp.Timestamp < atLeast {
			t.Errorf("covered %q at %v, want %q at %v or later", got, resp.Timestamp, bounds, atLeast)
		}
	}
	at := n.do(p.lockRequest("b", "one", 0)).Timestamp + hlc.New(100, 0)
	waiting := n.start(request())
	p.runUntilIdle()
	wantCode(t, n.do(p.resolveRequest("b", kv.FlagCommit, at)), kv.CodeOK)
	want(waiting.resp, at, "a", "e")

	p.id = n.identity()
	n.do(p.lockRequest("d", "two", 0))
	n.do(p.lockRequest("b", "two", 1))
	for _, age := range []time.Duration{slowLockAge, abandonedAfter, lockWaitTimeout} {
		p.ageLocks(age)
		written := n.put("c", "free")
		want(n.do(request()), written, "a", "b", "b\x00", "d", "d\x00", "e")
	}
	n.do(p.resolveRequest("b", 0, 0))
	p.ageLocks(0)
	want(n.do(request()), at, "a", "e")
}

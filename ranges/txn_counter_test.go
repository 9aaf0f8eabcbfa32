package ranges

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// tally is a cluster whose transactions add to the counter x.
type tally struct{ *pair }

// adder is one of those transactions. Its anchor is the counter.
type adder struct {
	id        kv.Identity
	delta     int64
	locked    hlc.Timestamp
	committed hlc.Timestamp
}

func newTally(t *testing.T) tally {
	p := newPair(t, nil)
	for _, n := range p.nodes[1:] {
		must(t, n.store.Identity().Raise(version.SharedLocks))
	}
	return tally{p}
}

func (c tally) node() *node { return c.leader(c.right) }

func (c tally) adder(delta int64) *adder {
	c.node().clock.NowOrLast()
	return &adder{id: c.node().identity(), delta: delta}
}

func (a *adder) lockRequest() *kv.Request {
	return &kv.Request{
		Verb: kv.VerbLock, Flags: kv.FlagShare, Anchor: key("x"), Identity: a.id,
		Ops: []kv.Op{{Key: key("x"), Value: strconv.AppendInt(nil, a.delta, 10), Add: true}},
	}
}

// endRequest commits at a timestamp, or aborts if that is 0.
func (a *adder) endRequest(at hlc.Timestamp) *kv.Request {
	req := &kv.Request{Verb: kv.VerbResolve, Key: key("x"), Identity: a.id, Timestamp: at}
	if at != 0 {
		req.Flags = kv.FlagCommit
	}
	return req
}

func (c tally) lock(delta int64) *adder {
	c.t.Helper()
	return c.lockAs(c.adder(delta))
}

func (c tally) lockAs(a *adder) *adder {
	c.t.Helper()
	resp := c.node().do(a.lockRequest())
	wantCode(c.t, resp, kv.CodeOK)
	a.locked = resp.Timestamp
	return a
}

func (c tally) end(a *adder, at hlc.Timestamp) {
	c.t.Helper()
	wantCode(c.t, c.node().do(a.endRequest(at)), kv.CodeOK)
	a.committed = at
}

// outcome asks the anchor range about a transaction that has no lock.
func (c tally) outcome(a *adder) *kv.Response {
	return c.node().do(&kv.Request{Verb: kv.VerbDecide, Identity: a.id, Ops: []kv.Op{{Key: key("x")}}})
}

func (c tally) at(ts hlc.Timestamp) string {
	return string(c.node().do(&kv.Request{Verb: kv.VerbGet, Key: key("x"), Timestamp: ts}).Value)
}

func (c tally) newLeader() {
	c.transfer(c.right, c.node().id%3+1)
	c.tick(3)
}

// refuse fails the entries of the requests that have just been started, as flush does.
func (c tally) refuse() {
	r := c.node().table.replica(c.right)
	must(c.t, r.enqueue(multiraft.TaskFunc(func() {
		r.closeEntry()
		closed := r.open.closed
		r.open.closed = nil
		for _, p := range slices.Backward(closed) {
			r.rollBack(p)
		}
		for _, p := range closed {
			r.finish(p, refused, 0)
		}
		r.advance()
	}), 0))
}

// step starts a few requests in one entry, and returns the transactions that are still undecided.
func (c tally) step(rng *rand.Rand, open []*adder, all *[]*adder) []*adder {
	rng.Shuffle(len(open), func(i, j int) { open[i], open[j] = open[j], open[i] })
	var effects []func()
	for range 1 + rng.IntN(3) {
		if len(open) == 0 || rng.IntN(2) == 0 {
			a := c.adder(rng.Int64N(2000) - 1000)
			call := c.node().start(a.lockRequest())
			effects = append(effects, func() {
				if call.resp.Code == kv.CodeOK {
					a.locked, open, *all = call.resp.Timestamp, append(open, a), append(*all, a)
				}
			})
			continue
		}
		// Timestamps that other transactions have used make ties.
		a, other := open[0], (*all)[len(*all)-1-rng.IntN(min(len(*all), 4))]
		open = open[1:]
		at := []hlc.Timestamp{
			0, a.locked, a.locked + 50, max(a.locked, other.locked), max(a.locked, other.committed),
		}[rng.IntN(5)]
		call := c.node().start(a.endRequest(at))
		effects = append(effects, func() {
			if call.resp.Code == kv.CodeOK {
				a.committed = at
			} else {
				open = append(open, a)
			}
		})
	}
	if rng.IntN(5) == 0 {
		c.refuse()
	}
	c.runUntilIdle()
	for _, effect := range effects {
		effect()
	}
	return open
}

// wantCommitted checks that repeated requests find each commit, whether it is written or queued.
func (c tally) wantCommitted(all []*adder) {
	c.t.Helper()
	for _, a := range all {
		if a.committed == 0 {
			continue
		}
		if r := c.outcome(a); !r.Found || r.Timestamp != a.committed {
			c.t.Fatalf("the anchor reports %+v for %+v", r, a)
		}
		if r := c.node().do(a.lockRequest()); r.Code != kv.CodeOK || r.Timestamp != a.committed {
			c.t.Fatalf("a late lock request of %+v got %+v", a, r)
		}
	}
}

func TestAdditionsAreWrittenInCommitOrder(t *testing.T) {
	t.Parallel()
	for seed := range uint64(8) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			c, rng := newTally(t), rand.New(rand.NewPCG(seed, 1))
			var open, all []*adder
			for i := range 60 {
				if open = c.step(rng, open, &all); i%15 == 14 {
					c.wantCommitted(all)
					c.newLeader()
					c.wantCommitted(all)
				}
			}
			for _, a := range open {
				c.end(a, 0)
			}
			c.wantCommitted(all)
			for _, read := range all {
				sum := int64(0)
				for _, a := range all {
					if a.committed != 0 && a.committed <= read.committed {
						sum += a.delta
					}
				}
				if read.committed != 0 && c.at(read.committed) != fmt.Sprint(sum) {
					t.Fatalf("at %d the counter is %q, want %d", read.committed, c.at(read.committed), sum)
				}
			}
			if r := c.node().table.replica(c.right); r.txns.counters.byKey != nil || r.latches.Sharing() {
				t.Errorf("the leader still has %+v", r.txns.counters)
			}
			c.nothingLeft()
		})
	}
}

func TestAdditionsLockExclusivelyBeforeFinalize(t *testing.T) {
	t.Parallel()
	c := tally{newPair(t, nil)}
	if c.node().store.Identity().Allows(version.SharedLocks) {
		t.Fatal("the harness starts at the newest cluster version")
	}
	c.lock(1)
	wantCode(t, c.node().do(c.adder(1).lockRequest()), kv.CodeLocked)
}

func TestAnAdditionThatCouldFailOrChangeTheExpiryDoesNotShare(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		value        int64
		ttl          kv.Lifetime // of the counter
		first, delta int64
		lifetime     kv.Lifetime // of the second addition
		want         kv.Code
	}{
		"fits":             {math.MaxInt64 - 10, 0, 5, 5, 0, kv.CodeOK},
		"too high":         {math.MaxInt64 - 10, 0, 6, 5, 0, kv.CodeLocked},
		"too low":          {math.MinInt64 + 10, 0, -6, -5, 0, kv.CodeLocked},
		"if one commits":   {math.MaxInt64 - 10, 0, -100, 50, 0, kv.CodeLocked},
		"opposite signs":   {0, 0, math.MaxInt64, math.MinInt64, 0, kv.CodeOK},
		"sets an expiry":   {0, 0, 1, 1, kv.For(time.Hour), kv.CodeLocked},
		"keeps its expiry": {0, kv.For(time.Hour), 1, 1, kv.For(time.Minute), kv.CodeOK},
	} {
		t.Run(name, func(t *testing.T) {
			c := newTally(t)
			put := c.node().putRequest("x", fmt.Sprint(test.value))
			put.Lifetime = test.ttl
			wantCode(t, c.node().do(put), kv.CodeOK)
			before := c.node().do(&kv.Request{Verb: kv.VerbGet, Key: key("x")})
			first, second := c.lock(test.first), c.adder(test.delta)
			req := second.lockRequest()
			req.Ops[0].Lifetime = test.lifetime
			resp := c.node().do(req)
			wantCode(t, resp, test.want)
			if resp.CannotShare() != (test.want == kv.CodeLocked) {
				t.Fatalf("the response is %+v", resp)
			}
			c.newLeader()
			if test.want == kv.CodeOK {
				c.end(second, resp.Timestamp)
				test.value += test.delta
			}
			c.end(first, first.locked)
			got := c.node().do(&kv.Request{Verb: kv.VerbGet, Key: key("x")})
			if string(got.Value) != fmt.Sprint(test.value+test.first) || got.Expiry != before.Expiry {
				t.Fatalf("the counter was %+v, and is %+v", before, got)
			}
		})
	}
}

func TestAnAdditionThatCannotShareLocksAlone(t *testing.T) {
	t.Parallel()
	c := newTally(t)
	a := c.adder(1)
	req := a.lockRequest()
	req.Ops[0].Lifetime = kv.For(time.Hour)
	resp := c.node().do(req)
	wantCode(t, resp, kv.CodeOK)
	wantCode(t, c.node().do(c.adder(1).lockRequest()), kv.CodeLocked)
	c.end(a, resp.Timestamp)
	c.node().put("x", "text")
	wantCode(t, c.node().do(c.adder(1).lockRequest()), kv.CodeInvalid)
	c.nothingLeft()
}

// getAcrossSkew starts a get while a lock is pending. An older transaction then commits far ahead,
// and another, which may have begun after that, commits at once. It returns what the get has read.
func (c tally) getAcrossSkew() string {
	early, late := c.adder(100), c.adder(10)
	first := c.lock(1)
	get := c.node().start(&kv.Request{Verb: kv.VerbGet, Key: key("x")})
	c.runUntilIdle()
	c.lockAs(early)
	c.lockAs(late)
	c.end(first, late.locked+10)
	c.end(early, late.locked+1000)
	c.end(late, late.locked)
	return string(get.resp.Value)
}

func TestAGetReadsACounterWithoutLocks(t *testing.T) {
	t.Parallel()
	if got := newTally(t).getAcrossSkew(); got != "111" {
		t.Fatalf("the get read %s", got)
	}
}

func TestLaterAdditionsWaitForADrainInsteadOfFailing(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		req         kv.Request
		value, last string
	}{
		"get":          {kv.Request{Verb: kv.VerbGet}, "1", "11"},
		"snapshot get": {kv.Request{Verb: kv.VerbGet, Flags: kv.FlagInstant}, "1", "11"},
		"add":          {kv.Request{Verb: kv.VerbAdd, Value: []byte("5")}, "6", "16"},
		"put":          {kv.Request{Verb: kv.VerbPut, Value: []byte("5")}, "", "15"},
	} {
		t.Run(name, func(t *testing.T) {
			c := newTally(t)
			first := c.lock(1)
			test.req.Key = key("x")
			waiter := c.node().start(&test.req)
			c.runUntilIdle()
			later := c.adder(10)
			lock := c.node().start(later.lockRequest())
			c.runUntilIdle()
			if waiter.count+lock.count != 0 {
				t.Fatalf("the responses are %+v and %+v", waiter.resp, lock.resp)
			}
			c.end(first, first.locked+1000)
			wantCode(t, lock.resp, kv.CodeOK)
			if string(waiter.resp.Value) != test.value || lock.resp.Timestamp <= waiter.resp.Timestamp {
				t.Fatalf("the responses are %+v and %+v", waiter.resp, lock.resp)
			}
			c.end(later, lock.resp.Timestamp)
			if got := c.node().get("x"); got != test.last {
				t.Fatalf("the counter is %s", got)
			}
			c.nothingLeft()
		})
	}
}

func TestLocksThatWaitForADrainDoNotKeepOlderOnesOut(t *testing.T) {
	t.Parallel()
	for _, failover := range []bool{false, true} {
		c := newTally(t)
		n, older := c.node(), c.adder(1)
		first := c.lock(1)
		get := n.start(&kv.Request{Verb: kv.VerbGet, Key: key("x")})
		c.runUntilIdle()
		lockLarge := func(a *adder, other string) *call {
			req := a.lockRequest()
			req.Ops = append(req.Ops, kv.Op{Key: key(other), Value: make([]byte, largeWriteQuota/2)})
			return n.run(req)
		}
		later, passed := lockLarge(c.adder(10), "y"), lockLarge(older, "z")
		if later.count != 0 || passed.count != 1 {
			t.Fatalf("the responses are %+v and %+v", later.resp, passed.resp)
		}
		if failover {
			c.newLeader()
		} else {
			c.end(first, first.locked)
			c.end(older, 0)
			wantCode(t, get.resp, kv.CodeOK)
			wantCode(t, later.resp, kv.CodeOK)
		}
		if queued := n.table.waiting.Load(); queued != 0 || later.count != 1 {
			t.Fatalf("%d bytes are queued after %d responses", queued, later.count)
		}
	}
}

func TestAStalledLockStopsGetsButNotAdditions(t *testing.T) {
	t.Parallel()
	c := newTally(t)
	stalled := c.lock(1)
	get := c.node().start(&kv.Request{Verb: kv.VerbGet, Key: key("x")})
	c.runUntilIdle()
	lock := c.node().start(c.adder(10).lockRequest())
	c.runUntilIdle()
	c.wall += 2 * lockWaitTimeout.Milliseconds()
	c.node().table.CheckTransactions()
	c.runUntilIdle()
	wantCode(t, get.resp, kv.CodeOverloaded)
	wantCode(t, lock.resp, kv.CodeOverloaded)
	wantCode(t, c.node().do(&kv.Request{Verb: kv.VerbGet, Key: key("x")}), kv.CodeOverloaded)
	a := c.lock(10)
	c.end(a, a.locked)
	c.end(stalled, 0)
	if got := c.node().get("x"); got != "10" {
		t.Fatalf("the counter is %s", got)
	}
}

func TestABatchJoinsSharedLocksOnlyWhileOthersNeedThem(t *testing.T) {
	t.Parallel()
	c := newTally(t)
	batch := func() *kv.Request {
		req := c.adder(100).lockRequest()
		req.Verb, req.Anchor = kv.VerbAtomic, nil
		return req
	}
	first, joined := c.lock(1), c.adder(10)
	if resp := c.node().do(batch()); !resp.MetSharedCounter() {
		t.Fatalf("the batch got %+v", resp)
	}
	req := joined.lockRequest()
	req.Flags |= kv.FlagJoin
	joined.locked = c.node().do(req).Timestamp
	c.end(first, first.locked)
	waiting := c.node().start(batch())
	c.runUntilIdle()
	c.end(joined, joined.locked)
	wantCode(t, waiting.resp, kv.CodeOK)
	if got := c.node().get("x"); got != "111" {
		t.Fatalf("the counter is %s", got)
	}
}

func TestARefreshFindsAnAdditionBehindItsOwnLock(t *testing.T) {
	t.Parallel()
	c := newTally(t)
	own := c.lock(1)
	refresh := kv.Request{
		Verb: kv.VerbRefresh, Key: key("w"), End: key("y"), Identity: own.id,
		ExpectedVersion: own.locked - 1, Timestamp: own.locked,
	}
	wantCode(t, c.node().do(new(refresh)), kv.CodeOK)
	other := c.lock(10)
	wantCode(t, c.node().do(new(refresh)), kv.CodeLocked)
	c.end(other, other.locked)
	wantCode(t, c.node().do(new(refresh)), kv.CodeConflict)
}

func TestASingleUseRequestAddsOnceThroughSharedLocks(t *testing.T) {
	t.Parallel()
	c := newTally(t)
	request := c.issue()
	deliver := func() (*adder, *kv.Response) {
		a := c.adder(10)
		a.id.Client = request.Hash
		req := a.lockRequest()
		req.Ops[0].Issued = request.Issued
		return a, c.node().do(req)
	}
	other := c.lock(1)
	tied := c.lock(100)
	a, locked := deliver()
	wantCode(t, locked, kv.CodeOK)
	_, resp := deliver()
	wantCode(t, resp, kv.CodeOverloaded)
	c.end(tied, locked.Timestamp)
	c.end(a, locked.Timestamp)
	_, resp = deliver()
	wantCode(t, resp, kv.CodeOverloaded)
	c.end(other, other.locked)
	if _, resp = deliver(); !resp.RequestEnded() {
		t.Fatalf("a delivery after the commit got %+v", resp)
	}
	if r := c.abortRequest(request); !r.Found || r.Timestamp != locked.Timestamp {
		t.Fatalf("the abort got %+v", r)
	}
}

func TestADuplicateRequestTakesNoSecondSharedLock(t *testing.T) {
	t.Parallel()
	c := newTally(t)
	a := c.adder(1)
	c.node().start(c.node().putRequest("x", "5")) // both wait for this
	one, two := c.node().start(a.lockRequest()), c.node().start(a.lockRequest())
	c.runUntilIdle()
	wantCode(t, one.resp, kv.CodeOK)
	wantCode(t, two.resp, kv.CodeLocked)
	c.end(a, one.resp.Timestamp)
	if got := c.node().get("x"); got != "6" {
		t.Fatalf("the counter is %s", got)
	}
	c.nothingLeft()
}

func TestAWaitingHoldAlsoWaitsForAnOlderAddition(t *testing.T) {
	t.Parallel()
	c := newTally(t)
	first, older := c.lock(1), c.adder(10)
	req := older.lockRequest()
	req.Age = older.id.Floor
	hold := c.node().run(holdRequest("x", 1, req.Age+1))
	locked := c.node().do(req)
	wantCode(t, locked, kv.CodeOK)
	c.end(first, first.locked)
	if hold.count != 0 {
		t.Fatalf("the hold got %+v before the last lock had ended", hold.resp)
	}
	c.end(older, locked.Timestamp)
	wantCode(t, hold.resp, kv.CodeOK)
}

func TestAHoldOutlastsSlowAdditionsForALimitedTime(t *testing.T) {
	t.Parallel()
	c := newTally(t)
	pass := func(d time.Duration) {
		c.wall += d.Milliseconds()
		c.node().table.CheckTransactions()
		c.runUntilIdle()
	}
	slow := c.lock(1)
	hold := c.node().run(holdRequest("x", 1, slow.locked))
	pass(3 * briefTimeout)
	c.end(slow, slow.locked)
	wantCode(t, hold.resp, kv.CodeOK)
	pass(3 * briefTimeout) // for the reader's other ranges
	wantCode(t, c.node().do(c.adder(1).lockRequest()), kv.CodeLocked)
	pass(2 * briefTimeout)
	stalled := c.lock(1)

	pass(briefCooldown + briefTimeout)
	hold = c.node().run(holdRequest("x", 2, stalled.locked))
	pass(2 * (maxBriefTrip + briefTimeout))
	wantCode(t, hold.resp, kv.CodeLocked)
	c.lock(1)
}

package ranges

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func holdRequest(k string, ticket uint64, age hlc.Timestamp) *kv.Request {
	return &kv.Request{Verb: kv.VerbReserve, Flags: kv.FlagBrief, Key: key(k), Ticket: ticket, Age: age}
}

// run starts a request and runs the world until it is idle.
func (n *node) run(req *kv.Request) *call {
	c := n.start(req)
	n.w.runUntilIdle()
	return c
}

// Two readers reach two ranges in opposite orders, with a put in between in each.
func holdsDeadlock(t *testing.T) bool {
	p := newPair(t, nil)
	left, right := p.leader(p.left), p.leader(p.right)
	age := min(left.stamp(), right.stamp())
	left.run(holdRequest("b", 1, age))
	right.run(holdRequest("x", 2, age))
	left.run(left.putRequest("b", "v"))
	right.run(right.putRequest("x", "v"))
	return right.run(holdRequest("x", 1, age)).count+left.run(holdRequest("b", 2, age)).count == 0
}

// Each kind of check is quiet after a hold, whatever is written meanwhile, and releases it.
func heldRoundFails(t *testing.T) (failed bool) {
	for _, req := range checksOfX() {
		p, l, age := quietPair(t)
		before := l.start(l.putRequest("x", "in flight"))
		hold := holdRequest("w", 9, age)
		hold.Checks = []kv.Check{{Key: key("w"), End: key("x")}, {Key: key("x"), End: key("y")}}
		c := l.do(hold).Timestamp
		wantCode(t, before.resp, kv.CodeOK)
		// A transaction elsewhere in the range would fail a span without a hold.
		wantCode(t, l.do(p.lockRequest("z", "v", 1)), kv.CodeOK)
		wantCode(t, l.do(p.resolveRequest("z", 0, 0)), kv.CodeOK)
		writes := []*call{l.run(l.putRequest("x", "younger")), l.run(&kv.Request{
			Verb: kv.VerbDeleteRange, Key: key("x"), End: key("z"), Identity: l.identity(), Timestamp: c,
		})}
		req.Ticket = 9
		failed = !l.isQuiet(req, c, c) || failed
		for _, w := range writes {
			wantCode(t, w.resp, kv.CodeOK)
		}
	}
	return failed
}

func lockWaitsForHold(t *testing.T) bool {
	p, l, age := quietPair(t)
	wantCode(t, l.do(holdRequest("x", 9, age)), kv.CodeOK)
	lock := p.lockRequest("x", "v", 1)
	lock.Age = l.stamp()
	call := l.run(lock)
	return call.count == 0 || !call.resp.RefusedByHold()
}

func TestAnOlderTransactionEndsAHold(t *testing.T) {
	t.Parallel()
	p, l, age := quietPair(t)
	c := l.do(holdRequest("x", 9, l.stamp())).Timestamp
	put := l.run(l.putRequest("x", "waits"))
	lock := p.lockRequest("x", "v", 1)
	lock.Age = age
	wantCode(t, l.do(lock), kv.CodeOK)
	wantCode(t, put.resp, kv.CodeOK)
	again := l.run(holdRequest("x", 9, c))
	if l.isQuiet(kv.Request{Verb: kv.VerbGet, Key: key("x"), Ticket: 8}, c, c) || again.count != 0 {
		t.Error("the lock was passed")
	}
	wantCode(t, l.do(p.resolveRequest("x", 0, 0)), kv.CodeOK)
	wantCode(t, again.resp, kv.CodeOK)
}

// Over a long link, every commit of two rounds sends a heartbeat before its last request.
func TestOnlyAnOlderSlowCommitEndsAHold(t *testing.T) {
	t.Parallel()
	p, l, older := quietPair(t)
	wantCode(t, l.do(holdRequest("x", 9, l.stamp())), kv.CodeOK)
	l.do(&kv.Request{Verb: kv.VerbHeartbeat, Key: key("x"), Identity: p.id, Limit: 1000})
	lock := p.lockRequest("x", "v", 1)
	lock.Age = l.table.afterAllStamps()
	if r := l.do(lock); !r.RefusedByHold() {
		t.Fatalf("a younger commit got %+v", r)
	}
	lock.Age = older
	wantCode(t, l.do(lock), kv.CodeOK)
}

func TestAHoldWaitsForOlderWritesButNotForReservations(t *testing.T) {
	t.Parallel()
	_, l, age := quietPair(t)
	wantCode(t, l.do(holdRequest("x", 1, age)), kv.CodeOK)
	put := l.run(l.putRequest("x", "v"))
	younger := l.run(holdRequest("x", 2, l.stamp()))
	if put.count+younger.count != 0 {
		t.Fatal("the put or the younger hold did not wait")
	}
	l.do(&kv.Request{Verb: kv.VerbReserve, Key: key("x"), Ticket: 1, Flags: kv.FlagDone})
	wantCode(t, put.resp, kv.CodeOK)
	wantCode(t, younger.resp, kv.CodeOK)

	wantCode(t, l.do(&kv.Request{Verb: kv.VerbReserve, Key: key("x"), Ticket: 3}), kv.CodeOK)
	l.run(l.putRequest("x", "behind the reservation"))
	wantCode(t, l.do(holdRequest("x", 4, l.stamp())), kv.CodeOK)
}

func TestADeadReadersHoldExpires(t *testing.T) {
	t.Parallel()
	p, l, age := quietPair(t)
	c := l.do(holdRequest("x", 1, age)).Timestamp
	put := l.run(l.putRequest("x", "v"))
	p.checkTxnsFor(250, nil)
	wantCode(t, put.resp, kv.CodeOK)
	if l.isQuiet(kv.Request{Verb: kv.VerbGet, Key: key("x"), Ticket: 1}, c, c) {
		t.Error("the expired hold was trusted")
	}
	if r := l.do(holdRequest("x", 2, age)); r.Code != kv.CodeLocked || r.RetryAfterMillis == 0 {
		t.Errorf("in the cooldown, a hold got %+v", r)
	}
}

// On slow disks, every hold would otherwise expire before the writes in flight have ended.
func TestAHoldOutlastsSlowCommits(t *testing.T) {
	t.Parallel()
	p, l, _ := quietPair(t)
	var hold *call
	for _, holds := range []bool{false, true} {
		l.start(l.putRequest("x", "slow"))
		if l.step(); holds {
			hold = l.start(holdRequest("x", 1, l.stamp()))
			l.step()
		}
		p.wall += 3 * briefTimeout.Milliseconds()
		l.table.CheckTransactions()
		l.step()
		p.runUntilIdle()
	}
	wantCode(t, hold.resp, kv.CodeOK)
	put := l.run(l.putRequest("x", "behind a dead reader"))
	p.checkTxnsFor(1500, nil)
	if put.count == 0 {
		t.Error("the hold did not expire")
	}
}

func TestALyingReaderCannotStarveWriters(t *testing.T) {
	t.Parallel()
	p, l, age := quietPair(t)
	l.do(holdRequest("x", 1, 1))
	put := l.run(l.putRequest("x", "v"))
	var c hlc.Timestamp
	for range 2 { // each hold replaces the last before it expires
		p.wall += briefTimeout.Milliseconds() - 1
		c = l.do(holdRequest("x", 1, 1)).Timestamp
	}
	wantCode(t, put.resp, kv.CodeOK)
	if l.isQuiet(kv.Request{Verb: kv.VerbGet, Key: key("x"), Ticket: 1}, c, c) {
		t.Error("a hold that a write has passed was trusted")
	}
	p.wall += maxHoldAge.Milliseconds()
	l.stamp()
	wantCode(t, l.do(holdRequest("x", 1, 1)), kv.CodeOK)
	lock := p.lockRequest("x", "v", 1)
	lock.Age = age
	wantCode(t, l.do(lock), kv.CodeOK)
}

// Over long links, a reader that older transactions have delayed needs seconds.
func TestADistantReaderKeepsItsAgeLonger(t *testing.T) {
	t.Parallel()
	p, l, age := quietPair(t)
	l.table.cfg.RoundTrip = func() time.Duration { return 100 * time.Millisecond }
	lock := p.lockRequest("x", "v", 1)
	lock.Age = l.table.afterAllStamps()
	p.wall += 2 * maxHoldAge.Milliseconds()
	l.stamp()
	wantCode(t, l.do(holdRequest("x", 1, age)), kv.CodeOK)
	if r := l.do(lock); !r.RefusedByHold() {
		t.Errorf("a younger transaction got %+v", r)
	}
	l.table.cfg.RoundTrip = func() time.Duration { return time.Second }
	p.wall += maxDistantHoldAge.Milliseconds()
	l.stamp()
	wantCode(t, l.do(holdRequest("x", 1, age)), kv.CodeOK)
	wantCode(t, l.do(lock), kv.CodeOK)
}

func TestAnElectionEndsHoldsAndAnswersTheirWriters(t *testing.T) {
	t.Parallel()
	p, l, age := quietPair(t)
	l.do(holdRequest("x", 1, age))
	put, hold := l.run(l.putRequest("x", "v")), l.run(holdRequest("x", 2, l.stamp()))
	p.transfer(p.right, l.id%3+1)
	wantCode(t, put.resp, kv.CodeNotLeader)
	wantCode(t, hold.resp, kv.CodeNotLeader)
	p.check()
}

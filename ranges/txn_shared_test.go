package ranges

import (
	"fmt"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// snapshot returns a timestamp at which the left range has been read.
func (p *pair) snapshot() hlc.Timestamp {
	return p.leader(p.left).do(&kv.Request{Verb: kv.VerbReadTimestamp, Key: key("a")}).Timestamp
}

// startCommit starts a commit in the left range that writes one key and has read the checks.
func (p *pair) startCommit(written string, since hlc.Timestamp, checks ...kv.Check) *call {
	l := p.leader(p.left)
	return l.start(&kv.Request{
		Verb: kv.VerbAtomic, Identity: l.identity(), Ops: []kv.Op{{Key: key(written)}},
		Checks: checks, ExpectedVersion: since,
	})
}

// Commits that conflict only in what they read, or not at all, do not wait for each other. Here the
// first one never ends, because it waits for a lock.
func TestCommitsThatShareOnlyReadsDoNotWait(t *testing.T) {
	t.Parallel()
	for name, read := range map[string]kv.Check{
		"one key":  {Key: key("a")},
		"one span": {Key: key("a"), End: key("aa")},
		// The commits' first and last keys surround the locked one.
		"a span on the other side": {Key: key("k"), End: key("l")},
	} {
		p := newPair(t, nil)
		since := p.snapshot()
		p.lock()
		first := p.startCommit("b", since, read)
		second, third := p.startCommit("c", since, read), p.startCommit("ab", since, read)
		p.runUntilIdle()
		if first.count != 0 || second.count != 1 || third.count != 1 {
			t.Fatalf("%s: the responses are %v, %v and %v", name, first.resp, second.resp, third.resp)
		}
		wantCode(t, second.resp, kv.CodeOK)
		wantCode(t, third.resp, kv.CodeOK)
	}
}

// commitOverWriteInSpan commits a transaction that has scanned a span in which a key is locked, and
// then lets the lock's transaction commit.
func (p *pair) commitOverWriteInSpan() *kv.Response {
	since := p.snapshot()
	at := p.lock()
	commit := p.startCommit("d", since, kv.Check{Key: key("a"), End: key("c")})
	p.runUntilIdle()
	p.decide(kv.FlagCommit, at)
	p.runUntilIdle()
	return commit.resp
}

func TestACommitWaitsForWritesToWhatItHasRead(t *testing.T) {
	t.Parallel()
	wantCode(t, newPair(t, nil).commitOverWriteInSpan(), kv.CodeConflict)
}

// Shared reservations are granted together. A writer waits for them, and later readers for it.
func TestSharedReservationsDoNotStarveAWriter(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	l := w.leader(2)
	var calls []*call
	for i, mode := range []byte{kv.ReserveShared, kv.ReserveShared, 0, kv.ReserveShared} {
		calls = append(calls, l.start(&kv.Request{
			Verb: kv.VerbReserve, Key: key("k"), Ticket: uint64(i+1) << 40, Value: []byte{mode},
		}))
	}
	for released, want := range []string{"1 1 0 0", "1 1 0 0", "1 1 1 0", "1 1 1 1"} {
		w.runUntilIdle()
		if got := fmt.Sprint(calls[0].count, calls[1].count, calls[2].count, calls[3].count); got != want {
			t.Fatalf("after %d releases, the grants are %s, want %s", released, got, want)
		}
		l.start(&kv.Request{
			Verb: kv.VerbReserve, Key: key("k"), Ticket: uint64(released+1) << 40, Flags: kv.FlagDone,
		})
	}
}

func (p *pair) refreshMany(since hlc.Timestamp) *kv.Response {
	return p.leader(p.left).do(&kv.Request{
		Verb: kv.VerbRefresh, Key: key("a"), ExpectedVersion: since,
		Checks: []kv.Check{{Key: key("b")}, {Key: key("c"), End: key("e")}, {Key: key("x")}},
	})
}

func (p *pair) refreshOverwritten() *kv.Response {
	since := p.snapshot()
	p.leader(p.left).put("d", "new")
	return p.refreshMany(since)
}

// refreshForgotten validates a key whose newer version is no longer in recentWrites.
func (p *pair) refreshForgotten() *kv.Response {
	since, l := p.snapshot(), p.leader(p.left)
	l.put("d", "new")
	r := l.table.replica(p.left)
	r.recent.forget(l.clock.Peek(), r.state.Load().applied)
	return l.do(&kv.Request{Verb: kv.VerbRefresh, Key: key("d"), ExpectedVersion: since, Identity: p.id})
}

func TestARefreshUsesTheDiskOnlyIfMemoryIsIncomplete(t *testing.T) {
	t.Parallel()
	p := newPair(t, nil)
	wantCode(t, p.refreshForgotten(), kv.CodeConflict)
	l := p.leader(p.left)
	l.put("d", "newer")
	req := &kv.Request{Verb: kv.VerbRefresh, Key: key("d"), ExpectedVersion: p.snapshot(), Identity: p.id}
	l.holdJobs = true
	wantCode(t, l.do(req), kv.CodeOK)
}

func TestARefreshValidatesTheChecksInItsRange(t *testing.T) {
	t.Parallel()
	p := newPair(t, nil)
	if r := p.refreshMany(p.snapshot()); r.Code != kv.CodeOK || r.Count != 2 {
		t.Errorf("unchanged: %+v", r)
	}
	if r := p.refreshOverwritten(); r.Code != kv.CodeConflict || r.Operation != 3 {
		t.Errorf("with a write in the span: %+v", r)
	}
	since := p.snapshot()
	p.lock()
	if r := p.refreshMany(since); r.Code != kv.CodeLocked || r.Operation != 2 {
		t.Errorf("with a lock: %+v", r)
	}
}

// Transactions that have filled a range with their locks must not wait for each other for ever.
func TestOneLargeTransactionProceedsInARangeFullOfLocks(t *testing.T) {
	t.Parallel()
	p := newPair(t, nil)
	l := p.leader(p.right)
	lock := func(client uint64, prefix string, n int) kv.Code {
		req := &kv.Request{Verb: kv.VerbLock, Anchor: key("b"), Identity: p.id}
		req.Identity.Client = client
		for i := range n {
			req.Ops = append(req.Ops, kv.Op{Key: key(fmt.Sprint(prefix, i))})
		}
		return l.do(req).Code
	}
	got := []kv.Code{lock(1, "n", 100), lock(2, "o", 100)}
	l.table.replica(p.right).txns.count += maxLocks
	got = append(got, lock(2, "p", 100), lock(1, "q", 100), lock(3, "r", 2))
	if want := "[ok ok overloaded ok ok]"; fmt.Sprint(got) != want {
		t.Errorf("got %v, want %s", got, want)
	}
}

package ranges

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// readRules holds scenarios that report whether a rule of read_quiet.go or txn_hold.go was broken.
func readRules() map[canary.Bug]func(*testing.T) bool {
	return map[canary.Bug]func(*testing.T) bool{
		canary.GetPassesWrite: getPassesRenewal, canary.GetPassesLock: getPassesLock,
		canary.QuietIgnoresLeader: quietAfterElection, canary.QuietIgnoresWrites: quietBesideWrite,
		canary.QuietIgnoresLocks: quietBesideLock, canary.QuietIgnoresUnlock: quietAfterUnlock,
		canary.QuietIgnoresVersions: quietAfterWrite, canary.QuietIgnoresExpiry: quietAfterExpiry,
		canary.HoldIgnoresAge: holdsDeadlock, canary.HoldBlocksNothing: heldRoundFails,
		canary.LockWaitsForHold: lockWaitsForHold,
	}
}

func TestReadRules(t *testing.T) {
	t.Parallel()
	for bug, broken := range readRules() {
		if broken(t) {
			t.Errorf("%s: the rule is broken", bug)
		}
	}
}

func (n *node) stamp() hlc.Timestamp { return n.clock.NowOrLast() }

// checksOfX returns each kind of request that checks the key x.
func checksOfX() map[string]kv.Request {
	x, span := kv.Check{Key: key("x")}, kv.Check{Key: key("w"), End: key("y")}
	return map[string]kv.Request{
		"get":          {Verb: kv.VerbGet, Key: x.Key},
		"scan":         {Verb: kv.VerbScan, Key: span.Key, End: span.End, Limit: 1},
		"page":         {Verb: kv.VerbScan, Key: span.Key, End: span.End, Flags: kv.FlagCheckPage},
		"key refresh":  {Verb: kv.VerbRefresh, Key: x.Key},
		"span refresh": {Verb: kv.VerbRefresh, Key: span.Key, End: span.End},
		"node get":     {Verb: kv.VerbNodeRead, Key: x.Key, Checks: []kv.Check{x}},
		"node key":     {Verb: kv.VerbNodeRead, Key: x.Key, Checks: []kv.Check{x}, Flags: kv.FlagKeysOnly},
		"node span":    {Verb: kv.VerbNodeRead, Key: span.Key, Checks: []kv.Check{span}},
	}
}

// isQuiet runs a request with a stamp. One that is still waiting is not quiet.
func (n *node) isQuiet(req kv.Request, c, at hlc.Timestamp) bool {
	if req.Since, req.Timestamp = c, at; req.Verb == kv.VerbRefresh {
		req.ExpectedVersion = at
	}
	call := n.start(&req)
	if n.w.runUntilIdle(); call.count == 0 {
		return false
	}
	one, _ := call.resp.NodeRead(0)
	return call.resp.Quiet || req.Verb == kv.VerbNodeRead && one.Quiet
}

// anyQuiet reports whether any request finds x quiet, at the stamp or at the present.
func (n *node) anyQuiet(c hlc.Timestamp) (quiet bool) {
	for name, req := range checksOfX() {
		if n.isQuiet(req, c, c) || n.isQuiet(req, c, n.stamp()) {
			n.w.t.Logf("the %s is quiet", name)
			quiet = true
		}
	}
	return quiet
}

func (n *node) wantQuiet(c hlc.Timestamp) {
	n.w.t.Helper()
	for name, req := range checksOfX() {
		if !n.isQuiet(req, c, c) {
			n.w.t.Errorf("the %s is not quiet", name)
		}
	}
}

// quietPair returns the leader of x, and a stamp since which x is quiet.
func quietPair(t *testing.T) (*pair, *node, hlc.Timestamp) {
	p := newCachedPair(t)
	l := p.leader(p.right)
	l.put("x", "old")
	l.warm("x")
	c := l.stamp()
	l.wantQuiet(c)
	return p, l, c
}

func getPassesLock(t *testing.T) bool {
	p, l, _ := quietPair(t)
	p.decide(kv.FlagCommit, p.lock())
	get := l.start(&kv.Request{Verb: kv.VerbGet, Key: key("x")})
	p.runUntilIdle()
	return get.count != 0
}

func quietAfterElection(t *testing.T) bool {
	p, l, _ := quietPair(t)
	next := p.nodes[l.id%3+1]
	c := next.stamp()
	p.transfer(p.right, next.id)
	next.wantQuiet(next.stamp())
	return next.anyQuiet(c) || l.anyQuiet(l.stamp())
}

func quietBesideWrite(t *testing.T) bool {
	p, l, c := quietPair(t)
	p.drop = func(_, _ ids.NodeID, _ *multiraft.Message) bool { return true }
	l.start(l.putRequest("x", "new"))
	p.runUntilIdle()
	return l.anyQuiet(c)
}

func quietBesideLock(t *testing.T) bool {
	p, l, c := quietPair(t)
	p.lock()
	return l.anyQuiet(c)
}

// The commit timestamp is below the stamp, although the last lock may have come after it.
func quietAfterUnlock(t *testing.T) bool {
	p, l, _ := quietPair(t)
	at := p.lock()
	must(t, l.clock.Update(at))
	c := l.stamp()
	p.decide(kv.FlagCommit, at)
	wantCode(t, l.do(p.resolveRequest("x", kv.FlagCommit, at)), kv.CodeOK)
	l.wantQuiet(l.clock.Peek())
	return l.anyQuiet(c)
}

func quietAfterWrite(t *testing.T) (quiet bool) {
	p, l, _ := quietPair(t)
	for _, req := range []kv.Request{
		{Verb: kv.VerbPut}, {Verb: kv.VerbDelete}, {Verb: kv.VerbAdd, Value: []byte("1")},
		{Verb: kv.VerbDeleteRange, End: key("y")}, {Verb: kv.VerbPut},
		{Verb: kv.VerbIngest, End: key("y"), Flags: kv.FlagReplace},
	} {
		c := l.stamp()
		req.Key, req.Identity, req.Timestamp = key("x"), l.identity(), c
		wantCode(t, l.do(&req), kv.CodeOK)
		l.wantQuiet(l.clock.Peek())
		quiet = l.anyQuiet(c) || quiet
	}
	p.check()
	return quiet
}

func quietAfterExpiry(t *testing.T) bool {
	p, l, _ := quietPair(t)
	l.putTTL("x", "v", time.Minute)
	c := l.stamp()
	l.wantQuiet(c)
	p.sweepSteps(4) // until the leader knows the earliest expiry
	l.wantQuiet(c)
	p.wall += 60_000
	for name, req := range checksOfX() {
		if req.Flags |= kv.FlagIgnoreExpiry; !l.isQuiet(req, c, c) {
			t.Errorf("the %s does not ignore the expiry", name)
		}
	}
	l.wantQuiet(l.stamp())
	return l.anyQuiet(c)
}

func TestWritesToOtherKeysLeaveAKeyQuiet(t *testing.T) {
	t.Parallel()
	p, l, c := quietPair(t)
	l.put("n", "finished")
	p.drop = func(_, _ ids.NodeID, _ *multiraft.Message) bool { return true }
	l.start(l.putRequest("z", "in flight"))
	p.runUntilIdle()
	l.wantQuiet(c)
}

func TestAScanChecksItsSpanOrItsPage(t *testing.T) {
	t.Parallel()
	p, l, _ := quietPair(t)
	l.put("n", "first")
	l.put("o", "second")
	c := l.stamp()
	l.put("x", "new")
	scan := kv.Request{Verb: kv.VerbScan, Key: key("m"), End: key("z"), Limit: 1}
	page := scan
	page.Flags = kv.FlagCheckPage
	if l.isQuiet(scan, c, c) || !l.isQuiet(page, c, c) {
		t.Error("a write beyond the page must fail only the check of the span")
	}
	l = p.leader(p.left)
	scan.Key, scan.Since, scan.Timestamp = key("a"), l.stamp(), l.stamp()
	if r := l.do(&scan); r.Code != kv.CodeOK || r.Quiet || len(r.Descriptors) == 0 {
		t.Errorf("a scan beyond its range got %+v", r)
	}
}

func TestACollectedTombstoneIsNotQuiet(t *testing.T) {
	t.Parallel()
	p, l, c := quietPair(t)
	l.do(&kv.Request{Verb: kv.VerbDelete, Key: key("x"), Identity: l.identity()})
	if p.collectGarbage(p.right); l.versionsOf("x") != "" {
		t.Fatalf("x has the versions %q", l.versionsOf("x"))
	}
	if l.anyQuiet(c) {
		t.Error("the deletion was missed")
	}
}

func TestKeysAreNotQuietAcrossAMerge(t *testing.T) {
	t.Parallel()
	w, l, right := halves(t, nil)
	c := l.stamp()
	l.wantQuiet(c)
	w.merge(2, right)
	if l.wantQuiet(l.stamp()); l.anyQuiet(c) {
		t.Error("the merge was missed")
	}
}

// The right half may already accept writes on another node, while this one still has its lease.
func TestKeysAreNotQuietDuringASplit(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	w.lease = trueLease
	l := w.leader(2)
	l.put("x", "old")
	c := l.stamp()
	l.wantQuiet(c)
	l.table.Split(2, key("k"), func(_, _ *metapb.RangeDescriptor, _ error) {})
	w.drop = func(_, _ ids.NodeID, m *multiraft.Message) bool {
		return m.Range == 2 && m.Raft != nil && len(m.Raft.GetEntries()) > 0
	}
	if w.runUntilIdle(); l.anyQuiet(c) {
		t.Error("the split was missed")
	}
}

func TestADormantRangeIsQuietAndStaysAsleep(t *testing.T) {
	t.Parallel()
	w := withLimits(t, nil)
	w.leader(2).put("x", "v")
	n := w.nodes[1]
	awake := n.stamp()
	w.sleep(2)
	loads := w.loads()
	wantCode(t, n.do(holdRequest("x", 1, awake)), kv.CodeOK)
	wantCode(t, n.do(&kv.Request{Verb: kv.VerbReserve, Key: key("x"), Ticket: 1, Flags: kv.FlagDone}), kv.CodeOK)
	many := kv.Request{Verb: kv.VerbNodeRead, Key: key("a")}
	for _, k := range strings.Fields("a b c d e f g h") {
		many.Checks = append(many.Checks, kv.Check{Key: key(k)})
	}
	c := n.stamp()
	if n.wantQuiet(c); !n.isQuiet(many, c, c) || w.loads() != loads {
		t.Errorf("not quiet, or %d replicas were loaded", w.loads()-loads)
	}
	for name, req := range checksOfX() {
		if w.live(getPeriod); n.isQuiet(req, awake, c) {
			t.Errorf("the %s is quiet since before the range was dormant", name)
		}
	}
}

func TestAStaleMarkIsNotQuiet(t *testing.T) {
	t.Parallel()
	for name, req := range checksOfX() {
		w := withLimits(t, nil)
		w.sleep(2)
		c := w.nodes[3].stamp()
		if !w.nodes[3].isQuiet(req, c, c) {
			t.Errorf("the %s is not quiet", name)
		}
		leader, behind := w.wakeWithout(2)
		if leader.put("x", "new"); behind.isQuiet(req, c, c) {
			t.Errorf("the %s missed a write", name)
		}
	}
}

func TestANodeReadLeavesOutWhatItCannotServe(t *testing.T) {
	t.Parallel()
	p, l, _ := quietPair(t)
	p.transfer(p.left, l.id%3+1)
	l.put("n", strings.Repeat("v", 2000))
	version := l.put("x", "new")
	resp := l.do(&kv.Request{
		Verb: kv.VerbNodeRead, Key: key("x"), Timestamp: l.stamp(), Since: version, ResponseLimit: 1000,
		Checks: []kv.Check{
			{Key: key("x")}, {Key: key("missing")}, {Key: key("o"), End: key("z")},
			{Key: key("n")}, {Key: key("b")}, {Key: key("a"), End: key("c")},
		},
	})
	for i := range 6 {
		one, served := resp.NodeRead(i)
		if served != (i < 3) || one.Quiet != served || one.Found != (i == 0) ||
			i == 0 && (string(one.Value) != "new" || one.Timestamp != version) {
			t.Errorf("check %d: served %v, %+v", i, served, one)
		}
	}
}

// budget is a kv.Reserver with so many bytes.
type budget int

func (b budget) Reserve(n int) *kv.Response {
	if n > int(b) {
		return overloaded()
	}
	return nil
}

func TestANodeReadStaysWithinItsMemory(t *testing.T) {
	t.Parallel()
	n := oneNode(t, nil).nodes[1]
	n.put("k", strings.Repeat("v", 100<<10))
	for memory, want := range map[budget]int{1 << 30: 10, 350 << 10: 3, 100: 0} {
		resp := n.do(&kv.Request{
			Verb: kv.VerbNodeRead, Key: key("k"), Timestamp: n.stamp(), Memory: memory,
			Checks: slices.Repeat([]kv.Check{{Key: key("k")}}, 20),
		})
		if got := resp.DataBytes() / (100 << 10); got != want || (resp.Code == kv.CodeOK) != (want > 0) {
			t.Errorf("with %d bytes: %v and %d values, want %d", memory, resp.Code, got, want)
		}
	}
}

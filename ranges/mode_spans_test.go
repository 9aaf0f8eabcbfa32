package ranges

import (
	"fmt"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// restoreRun plays one run of a restore of the prefix m/.
type restoreRun struct {
	w     *world
	epoch hlc.Timestamp
}

func (w *world) allowClosedSpans() *world {
	for _, n := range w.nodes[1:] {
		must(w.t, n.store.Identity().Raise(version.ClosedSpans))
	}
	return w
}

func (w *world) newRestoreRun() restoreRun {
	return restoreRun{w, w.leader(2).clock.NowOrLast()}
}

// change closes the prefix in the range of a key, or reopens it.
func (r restoreRun) change(n *node, from string, reopen bool) *kv.Response {
	c := &metapb.ClosedSpan{Prefix: key("m/"), Epoch: uint64(r.epoch), After: uint64(r.epoch)}
	if reopen {
		c.Before = uint64(n.clock.NowOrLast())
	}
	value, err := proto.Marshal(c)
	must(r.w.t, err)
	return n.do(&kv.Request{
		Verb: kv.VerbMode, Flags: kv.FlagSpan, Key: key(from), End: key("m0"), Value: value,
		Timestamp: max(r.epoch, hlc.Timestamp(c.Before)),
	})
}

func (r restoreRun) close(n *node)  { wantCode(r.w.t, r.change(n, "m/", false), kv.CodeOK) }
func (r restoreRun) reopen(n *node) { wantCode(r.w.t, r.change(n, "m/", true), kv.CodeOK) }

func (r restoreRun) write(n *node, k, v string) *kv.Response {
	return n.do(&kv.Request{
		Verb: kv.VerbIngest, Key: key(k), End: key(k + "\x00"), Timestamp: n.clock.NowOrLast(),
		Value: rows.Append(nil, rows.Row{Key: key(k), Value: []byte(v)}), Ticket: uint64(r.epoch),
	})
}

func (n *node) readVersion(k string, at hlc.Timestamp, flags uint8) *kv.Response {
	return n.do(&kv.Request{Verb: kv.VerbGet, Key: key(k), Timestamp: at, Flags: flags})
}

// wantClosed checks that every kind of request for a key is refused.
func (n *node) wantClosed(when, k string) {
	n.w.t.Helper()
	one, next, now := key(k), key(k+"\x00"), n.clock.NowOrLast()
	put := []kv.Op{{Key: one, Value: []byte("1")}}
	for i, req := range []kv.Request{
		{Verb: kv.VerbGet}, {Verb: kv.VerbGet, Timestamp: now}, {Verb: kv.VerbGet, Flags: kv.FlagInstant},
		{Verb: kv.VerbScan, End: next}, {Verb: kv.VerbScan, End: next, Flags: kv.FlagReverse},
		{Verb: kv.VerbPut}, {Verb: kv.VerbDelete}, {Verb: kv.VerbAdd, Value: []byte("1")},
		{Verb: kv.VerbCompareAndSwap, Expect: kv.ExpectAbsent},
		{Verb: kv.VerbDeleteRange, End: next, Timestamp: now},
		{Verb: kv.VerbAtomic, Ops: put}, {Verb: kv.VerbLock, Ops: put, Anchor: one},
		{Verb: kv.VerbCommit, Ops: put, Anchor: one},
		{Verb: kv.VerbIngest, End: next, Timestamp: now, Value: rows.Append(nil, rows.Row{Key: one})},
	} {
		req.Key, req.Identity = one, n.identity()
		if resp := n.do(&req); !resp.RefusedByMode() || !strings.Contains(resp.Message, `"m/"`) {
			n.w.t.Errorf("%s: request %d (%v) for %s got %+v", when, i, req.Verb, k, resp)
		}
	}
}

func TestAClosedSpanNeedsItsClusterVersion(t *testing.T) {
	t.Parallel()
	w := oneNode(t, nil)
	wantCode(t, w.newRestoreRun().change(w.leader(2), "m/", false), kv.CodeUnavailable)
}

func TestAClosedSpanRefusesOnlyTheClientsOfItsKeys(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, func(c *Config) { c.RowCacheBytes = 1 << 20 }).allowClosedSpans()
	n := w.leader(2)
	follower := w.nodes[n.id%3+1]
	n.put("a", "outside")
	before := n.put("m/1", "old")
	retried := n.putRequest("m/2", "old")
	first := n.do(retried)
	for range 3 { // fills the row cache
		n.get("m/1")
		n.table.WaitRowCache()
	}
	watch := n.table.Watch(&kv.Request{Key: key("m/"), End: key("m0"), Timestamp: first.Timestamp}, func() {})
	defer watch.Stop()
	r := w.newRestoreRun()
	r.close(n)

	n.wantClosed("at once", "m/1")
	n.wantClosed("at once", "m/absent")
	if again := n.do(retried); again.Code != kv.CodeOK || again.Timestamp != first.Timestamp {
		t.Errorf("the retry of an applied write got %+v", again)
	}
	n.put("m0", "outside")
	n.put("b", "outside")
	scan := kv.Request{Verb: kv.VerbScan, Key: key("a"), End: key("z")}
	wantCode(t, n.do(new(scan)), kv.CodeReadOnly)
	scan.Limit = 1
	wantCode(t, n.do(new(scan)), kv.CodeOK)
	wantCode(t, n.do(&kv.Request{Verb: kv.VerbExport, Key: key("m/"), End: key("m0")}), kv.CodeOK)

	half := r.write(n, "m/1", "new").Timestamp
	last := r.write(n, "m/2", "new").Timestamp
	n.put("a", "closes the timestamps")
	w.tick(3)
	wantCode(t, follower.readVersion("a", half, kv.FlagAnyCopy), kv.CodeOK)
	wantCode(t, follower.readVersion("m/2", half, kv.FlagAnyCopy), kv.CodeNotLeader)
	changes := 0
	for resp := watch.Next(1 << 20); resp != nil; resp = watch.Next(1 << 20) {
		wantCode(t, resp, kv.CodeOK)
		changes += len(resp.Rows)
		w.tick(1)
	}
	if changes != 2 {
		t.Errorf("the watch got %d changes, up to version %d", changes, last)
	}

	r.reopen(n)
	w.tick(3)
	for _, x := range []*node{n, follower} {
		wantCode(t, x.readVersion("m/2", half, kv.FlagAnyCopy), kv.CodeBelowThreshold)
		wantCode(t, x.readVersion("a", half, kv.FlagAnyCopy), kv.CodeOK)
		wantCode(t, x.readVersion("m/1", before, kv.FlagAnyCopy), kv.CodeOK)
	}
	if got := n.get("m/1") + n.get("m/2"); got != "newnew" {
		t.Errorf("the keys have %q", got)
	}
	n.put("m/1", "later")
}

func TestAClosedSpanSurvivesChangesOfItsRange(t *testing.T) {
	t.Parallel()
	w := oneNodeOfThree(t).allowClosedSpans()
	r, n := w.newRestoreRun(), w.leader(2)
	r.close(n)
	for epoch, mode := range []metapb.Mode{metapb.Mode_MODE_OFFLINE, metapb.Mode_MODE_READ_WRITE} {
		value, err := proto.Marshal(&metapb.RangeMode{Epoch: uint64(epoch + 1), Mode: mode})
		must(t, err)
		wantCode(t, n.do(&kv.Request{Verb: kv.VerbMode, Key: key("a"), End: key("z"), Value: value}), kv.CodeOK)
	}
	n.wantClosed("after changes of the mode", "m/1")

	_, middle := w.split(2, "c")
	_, right := w.split(ids.RangeID(middle.RangeId), "m/5")
	w.tick(5)
	n.wantClosed("left of a split", "m/1")
	n.wantClosed("right of a split", "m/7")
	if s := n.table.replica(2).state.Load(); s.spans != nil {
		t.Errorf("a range without any of the keys has %v", s.spans)
	}
	w.merge(ids.RangeID(middle.RangeId), ids.RangeID(right.RangeId))
	w.merge(2, ids.RangeID(middle.RangeId))
	n.wantClosed("after merges", "m/7")

	w.addVoter(2, 2)
	w.addVoter(2, 3)
	w.transfer(2, 2)
	w.nodes[2].wantClosed("after a snapshot", "m/1")
	for _, x := range w.nodes[1:] {
		x.crash()
		x.restart()
	}
	n = w.leader(2)
	n.wantClosed("after restarts", "m/1")
	wantCode(t, r.write(n, "m/1", "new"), kv.CodeOK)
	r.reopen(n)
	n.put("m/7", "later")
}

// oneNodeOfThree returns a cluster whose replicas are all on the first node.
func oneNodeOfThree(t *testing.T) *world {
	w := newWorld(t, 3, nil)
	w.bootstrap()
	w.leader(1)
	w.leader(2)
	return w
}

func TestADormantRangeKeepsItsClosedSpans(t *testing.T) {
	t.Parallel()
	w := withLimits(t, nil).allowClosedSpans()
	r := w.newRestoreRun()
	// readAsleep returns the first answer that is not a redirect.
	readAsleep := func(k string, at hlc.Timestamp) *kv.Response {
		w.sleep(2)
		w.limits = map[ids.NodeID]int{}
		c := w.nodes[1].start(&kv.Request{Verb: kv.VerbGet, Key: key(k), Timestamp: at})
		if w.live(2); c.resp.Code == kv.CodeNotLeader {
			return w.leader(2).readVersion(k, at, 0)
		}
		return c.resp
	}
	w.leader(2).put("a", "outside")
	r.close(w.leader(2))
	half := r.write(w.leader(2), "m/1", "new").Timestamp
	wantCode(t, readAsleep("m/1", 0), kv.CodeReadOnly)
	r.reopen(w.leader(2))
	wantCode(t, readAsleep("m/1", half), kv.CodeBelowThreshold)
	wantCode(t, readAsleep("a", half), kv.CodeOK)
	wantCode(t, readAsleep("m/1", 0), kv.CodeOK)
	if w.marksOf(2) != 3 {
		t.Error("a current read has loaded a range that was reopened")
	}
}

func TestALaterRunOfARestoreFencesAnEarlierOne(t *testing.T) {
	t.Parallel()
	w := oneNode(t, nil).allowClosedSpans()
	n, paused := w.leader(2), w.newRestoreRun()
	paused.close(n)
	half := paused.write(n, "m/1", "first").Timestamp
	next := w.newRestoreRun()
	next.close(n)
	wantCode(t, paused.write(n, "m/1", "late"), kv.CodeInvalid)
	wantCode(t, paused.change(n, "m/", true), kv.CodeInvalid)
	n.wantClosed("after the earlier run has tried to reopen it", "m/1")
	next.reopen(n)
	next.reopen(n) // a retry
	for _, r := range []restoreRun{paused, next} {
		wantCode(t, r.change(n, "m/", false), kv.CodeInvalid)
		wantCode(t, r.write(n, "m/1", "late"), kv.CodeInvalid)
	}
	wantCode(t, n.readVersion("m/1", half, 0), kv.CodeBelowThreshold)

	wantCode(t, n.do(&kv.Request{
		Verb: kv.VerbIngest, Flags: kv.FlagRaiseThreshold, Key: key("m/"), End: key("m0"),
		Timestamp: n.clock.NowOrLast(),
	}), kv.CodeOK)
	if s := n.table.replica(2).state.Load(); s.spans != nil {
		t.Errorf("the GC threshold has passed %v", s.spans)
	}
	wantCode(t, next.change(n, "m/", false), kv.CodeInvalid)
}

// A merge may unite any two stages of a restore, in either order.
func TestUnitingClosedSpans(t *testing.T) {
	t.Parallel()
	span := func(prefix string, epoch, before uint64) *metapb.ClosedSpan {
		return &metapb.ClosedSpan{Prefix: key(prefix), Epoch: epoch, After: epoch, Before: before}
	}
	for name, c := range map[string]struct {
		a, b           *metapb.ClosedSpan
		closed, hidden bool // m/1, and at timestamp 11
	}{
		"both closed":         {span("m/", 10, 0), span("m/", 10, 0), true, false},
		"partly reopened":     {span("m/", 10, 0), span("m/", 10, 20), false, true},
		"closed again":        {span("m/", 10, 20), span("m/", 30, 0), true, true},
		"abandoned":           {span("m/", 10, 0), span("m/", 30, 30), false, true},
		"superseded":          {span("m/1", 10, 0), span("m/", 30, 40), false, true},
		"a part is abandoned": {span("m/", 10, 0), span("m/1", 30, 30), true, false},
		"a neighbor":          {span("m/", 10, 0), span("m0", 30, 40), true, false},
		"both combined":       {span("m/", 0, 10), span("m/", 0, 20), false, true},
	} {
		for _, all := range []closedSpans{closedSpans{c.a}.with(c.b), closedSpans{c.b}.with(c.a)} {
			if all.closedAt(key("m/1"), nil) != nil != c.closed || all.hide(key("m/1"), nil, 11) != c.hidden {
				t.Errorf("%s: %v", name, all)
			}
		}
	}
	all := closedSpans{span("m/", 1, 0)}
	for i := uint64(1); i <= 3*maxReopenedSpans; i++ {
		all = all.with(span(fmt.Sprint(i, "/"), 10*i, 10*i+5))
	}
	if len(all) != 1+maxReopenedSpans || all.closedAt(key("m/1"), nil) == nil || !all.hide(key("1/"), nil, 11) {
		t.Errorf("after many restores: %v", all)
	}
}

package ranges

import (
	"errors"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/internal/fullness"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// holdWorld advances time in tenths of a GC window. Each step overwrites all keys, collects garbage
// and exchanges protected timestamps between the nodes.
func (w *world) holdWorld(tenths int, then func()) {
	w.t.Helper()
	for range tenths {
		w.wall += defaults.GCWindow.Milliseconds() / 10
		var held []*metapb.ScanHold
		for _, n := range w.nodes[1:] {
			held = append(held, n.table.ScanHolds()...)
		}
		for _, n := range w.nodes[1:] {
			n.table.gcTrigger = 0
			n.table.Protect(held)
		}
		for _, k := range []string{"a", "z"} {
			w.holder(k).put(k, "new")
		}
		w.maintain(3)
		then()
	}
}

// holder returns the node that leads the range of a key.
func (w *world) holder(k string) *node {
	return w.leader(w.leader(2).table.find(key(k)).id)
}

// A scan reads "a" repeatedly for five GC windows. "z" is in a range that was created meanwhile and
// is led by another node. It must still be readable at the scan's timestamp.
func TestScanProtectsRangesItHasNotReached(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	w.leader(2).put("a", "old")
	at := w.leader(2).put("z", "old")
	scan := func(k string, code kv.Code) {
		t.Helper()
		resp := w.holder(k).do(&kv.Request{
			Verb: kv.VerbScan, Key: key(k), End: key(k + "z"), Timestamp: at, Limit: 1,
		})
		wantCode(t, resp, code)
		if code == kv.CodeOK && (len(resp.Rows) != 1 || string(resp.Rows[0].Value) != "old") {
			t.Fatalf("the scan sees %v", resp.Rows)
		}
	}
	w.holdWorld(5, func() { scan("a", kv.CodeOK) })
	_, right := w.split(2, "m")
	w.transfer(ids.RangeID(right.GetRangeId()), 1+w.leader(2).id%3)
	w.holdWorld(50, func() { scan("a", kv.CodeOK) })
	scan("z", kv.CodeOK)
	// Without reads, the protection lapses.
	w.holdWorld(25, func() {})
	scan("a", kv.CodeBelowThreshold)
	scan("z", kv.CodeBelowThreshold)
	w.check()
}

func TestScanProtectionIsBounded(t *testing.T) {
	t.Parallel()
	w := oneNode(t, func(c *Config) { c.ProtectScans = 3 * defaults.GCWindow })
	n := w.nodes[1]
	at := n.put("a", "old")
	n.put("z", "old")
	var last kv.Code
	tenths := 0
	w.holdWorld(60, func() {
		resp := n.do(&kv.Request{Verb: kv.VerbScan, Key: key("a"), End: key("b"), Timestamp: at})
		if last = resp.Code; last == kv.CodeOK {
			tenths++
		}
	})
	if last != kv.CodeBelowThreshold || tenths < 29 || tenths > 35 {
		t.Errorf("the scan ran for %d tenths of a window, want 30, and ended with code %d",
			tenths, last)
	}
}

// Ordinary scans are short, and protect nothing.
func TestShortScansProtectNothing(t *testing.T) {
	t.Parallel()
	w := oneNode(t, nil)
	n := w.nodes[1]
	n.put("a", "1")
	w.holdWorld(15, func() {
		wantCode(t, n.do(&kv.Request{Verb: kv.VerbScan, Key: key("a"), End: key("b")}), kv.CodeOK)
		if holds := n.table.ScanHolds(); len(holds) > 0 {
			t.Fatalf("history is held: %v", holds)
		}
	})
}

// Deletions must free space on a nearly full disk, even while scans are running.
func TestNearlyFullDiskIgnoresScanProtection(t *testing.T) {
	t.Parallel()
	w := threeDisks(t)
	at := w.leader(2).put("a", "old")
	scan := func(code kv.Code) {
		t.Helper()
		wantCode(t, w.leader(2).do(&kv.Request{
			Verb: kv.VerbScan, Key: key("a"), End: key("b"), Timestamp: at,
		}), code)
	}
	w.holdWorld(20, func() { scan(kv.CodeOK) })
	w.fill(fullness.Nearly, 3)
	w.maintain(3)
	scan(kv.CodeBelowThreshold)
}

// A slow export of one prefix must not stop garbage collection elsewhere, and a merge must not give
// its range the higher threshold of a neighbor.
func TestAScanHoldsOnlyTheSpanThatItNames(t *testing.T) {
	t.Parallel()
	w, l, right := halves(t, nil)
	at := l.put("a", "old")
	scan := func(k string, code kv.Code) {
		t.Helper()
		req := &kv.Request{Verb: kv.VerbScan, Key: key(k), End: key(k + "z"), Timestamp: at, Limit: 1}
		req.SetHeldSpan(key("a"), key("c"))
		wantCode(t, w.holder(k).do(req), code)
	}
	w.holdWorld(30, func() { scan("a", kv.CodeOK) })
	scan("z", kv.CodeBelowThreshold)
	o := l.startMerge(2, right)
	if w.runUntilIdle(); !errors.Is(o.err, ErrRefused) {
		t.Fatalf("the merge returned %v", o.err)
	}
	scan("b", kv.CodeOK)
	w.holdWorld(25, func() {})
	w.merge(2, right)
}

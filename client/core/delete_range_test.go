package core

import (
	"bytes"
	"slices"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func deleteAll() kv.Request {
	r := scanAll()
	r.Verb = kv.VerbDeleteRange
	return r
}

func TestADeletionOfSmallRangesTakesFewRoundTrips(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ ranges, rows, empty, trips int }{
		{1, 3, 0, 2}, {4, 1, 0, 5}, {100, 1, 0, 6}, {100, 0, 0, 3}, {1, 3, 100, 4}, {1000, 1, 0, 22},
		{100, 50, 0, 14},
	} {
		w := newSpanWorld(t, 1, c.ranges, c.rows, 1)
		w.split(c.ranges + c.empty)
		w.scan(scanAll(), -1)
		recorded := 0 // as in the nodes' event logs
		w.handle = func(n ids.NodeID, r *kv.Request) *kv.Response {
			out := w.cluster.Handle(n, r)
			if r.Verb == kv.VerbDeleteRange {
				recorded += int(out.Count)
			}
			return out
		}
		var r *kv.Response
		trips := w.trips(func() { r = w.u.wait(deleteAll(), 0) })
		left, _ := w.scan(scanAll(), -1)
		if trips > c.trips || int(r.Count) != len(w.keys) || recorded != len(w.keys) || len(left) > 0 {
			t.Errorf("%+v: %d round trips, %d keys counted, %d recorded, %d left",
				c, trips, r.Count, recorded, len(left))
		}
	}
}

// The timeouts of the command line and of the API apply to each report.
func TestADeletionReportsProgressForEachPageOfABatch(t *testing.T) {
	t.Parallel()
	w, reports := newSpanWorld(t, 1, 40, 1, 1), 0
	call := &Call{Request: deleteAll(), Deleted: func(uint64) { reports++ }, Done: func(*kv.Response) {}}
	w.u.do(func(now time.Duration) { w.u.core.Start(now, call) })
	if w.run(time.Minute, nil); reports < 40 {
		t.Errorf("%d reports for 40 pages", reports)
	}
}

// A backup's history recognizes a deletion by this.
func TestAnInterruptedDeletionLeavesNoHoles(t *testing.T) {
	t.Parallel()
	const troubled = 17
	for _, verb := range []kv.Verb{kv.VerbScan, kv.VerbLock, kv.VerbDeleteRange} {
		for _, code := range []kv.Code{kv.CodeUnavailable, kv.CodeDenied} {
			for deadline := testTrip / 2; deadline < 8*testTrip; deadline += testTrip {
				w := newSpanWorld(t, 1, 30, 2, 1)
				failing, abandoned := false, Abandoned{}
				w.handle = func(n ids.NodeID, r *kv.Request) *kv.Response {
					if r.Verb == kv.VerbLock {
						abandoned.Identity, abandoned.Anchor = r.Identity, r.Anchor
					}
					inRange := w.cluster.Holder(r.Key) == w.cluster.Holder(rangeKey(troubled))
					if failing = failing || r.Verb == verb; failing && inRange && r.Verb != kv.VerbResolve {
						return &kv.Response{ID: r.ID, Code: code}
					}
					return w.cluster.Handle(n, r)
				}
				r := w.u.wait(deleteAll(), deadline)
				w.run(5*time.Second, nil)
				if w.handle = w.cluster.Handle; abandoned.Anchor != nil {
					w.resolveEverywhere(abandoned)
				}
				left, last := w.scan(scanAll(), -1)
				gone := len(w.keys) - len(left)
				if last.Code != kv.CodeOK || !slices.Equal(left, w.keys[gone:]) || int(r.Count) > gone ||
					r.Code == kv.CodeOK || gone > 0 && r.Code != kv.CodeUnknownOutcome {
					t.Errorf("%v from the first %v, within %v: got %v and %d keys, and left %q (%v)",
						code, verb, deadline, r.Code, r.Count, left, last.Code)
				}
			}
		}
	}
}

// The user may read everything, but only write the keys that exist.
func TestADeletionStopsAtTheFirstRangeThatIsDenied(t *testing.T) {
	t.Parallel()
	for _, denied := range []int{0, 3, 17} {
		w := newSpanWorld(t, 1, 30, 1, 1)
		forbidden := append(rangeKey(denied), '!')
		w.handle = func(n ids.NodeID, r *kv.Request) *kv.Response {
			if r.Verb == kv.VerbDeleteRange && bytes.Compare(r.Key, forbidden) <= 0 &&
				bytes.Compare(forbidden, r.End) < 0 {
				return &kv.Response{ID: r.ID, Code: kv.CodeDenied}
			}
			return w.cluster.Handle(n, r)
		}
		want := kv.CodeUnknownOutcome
		if denied == 0 {
			want = kv.CodeDenied
		}
		r := w.u.wait(deleteAll(), 0)
		if left, _ := w.scan(scanAll(), -1); r.Code != want || !slices.Equal(left, w.keys[denied:]) {
			t.Errorf("denied in range %d: got %v, and %d keys are left", denied, r.Code, len(left))
		}
	}
}

// CodeInternal does not say that a transaction was aborted, as the refusal of a later page would.
func TestADeletionHasAnUnknownOutcomeAfterAnInternalErrorInItsBatch(t *testing.T) {
	t.Parallel()
	w, applied := newSpanWorld(t, 1, 30, 1, 1), false
	w.u.wait(kv.Request{Verb: kv.VerbDeleteRange, Key: rangeKey(1), End: scanAll().End}, 0)
	w.handle = func(n ids.NodeID, r *kv.Request) *kv.Response {
		if applied {
			return &kv.Response{ID: r.ID, Code: kv.CodeReadOnly}
		}
		out := w.cluster.Handle(n, r)
		if applied = r.Verb == kv.VerbAtomic; applied {
			out = &kv.Response{ID: r.ID, Code: kv.CodeInternal}
		}
		return out
	}
	if r := w.u.wait(deleteAll(), 0); !applied || r.Code != kv.CodeInternal {
		t.Errorf("got %v; the batch was applied: %v", r.Code, applied)
	}
}

func TestADeletionSparesKeysThatAreWrittenMeanwhile(t *testing.T) {
	t.Parallel()
	for _, before := range []kv.Verb{kv.VerbScan, kv.VerbLock} {
		w := newSpanWorld(t, 1, 100, 1, 1)
		written := false
		w.handle = func(n ids.NodeID, r *kv.Request) *kv.Response {
			if r.Verb == before && !written {
				written = true
				write := put(w.keys[50], "new")
				write.Identity = kv.Identity{Client: 9, Sequence: 1, Floor: w.u.core.stamp + 1}
				w.cluster.Handle(w.cluster.Holder(write.Key).Leader, &write)
				w.cluster.Ranges[0].Clock = w.cluster.Holder(write.Key).Clock // the world's stamp
			}
			return w.cluster.Handle(n, r)
		}
		var r *kv.Response
		trips := w.trips(func() { r = w.u.wait(deleteAll(), 0) })
		left, _ := w.scan(scanAll(), -1)
		if r.Count != 99 || trips > 25 || !slices.Equal(left, w.keys[50:51]) {
			t.Errorf("before the %v: %d deleted in %d round trips, %q left", before, r.Count, trips, left)
		}
	}
}

// A page for one cached range is applied and lost, and that range then splits into small ones.
func TestABatchDoesNotLoseTheCountOfALostPage(t *testing.T) {
	t.Parallel()
	w := newSpanWorld(t, 1, 20, 1, 1)
	for w.cluster.Merge(rangeKey(0)) {
	}
	w.u = w.newUser(3)
	lost := false
	w.handle = func(n ids.NodeID, r *kv.Request) *kv.Response {
		out := w.cluster.Handle(n, r)
		if r.Verb == kv.VerbDeleteRange && out.Code == kv.CodeOK && !lost {
			lost = true
			w.split(20)
			return &kv.Response{ID: r.ID, Code: kv.CodeUnavailable, MaybeApplied: true}
		}
		return out
	}
	if r := w.u.wait(deleteAll(), 0); r.Code != kv.CodeOK || r.Count != 20 {
		t.Errorf("got %v and %d keys, want 20", r.Code, r.Count)
	}
}

// resolveEverywhere does what the nodes do about a transaction that its client has left.
func (w *spanWorld) resolveEverywhere(a Abandoned) {
	for _, k := range w.keys {
		a.Key = key(k)
		w.u.do(func(now time.Duration) { w.u.core.ResolveAbandoned(now, new(a)) })
	}
	w.run(5*time.Second, nil)
}

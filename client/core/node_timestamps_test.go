package core

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// manyRanges returns a client that has cached all ranges of three nodes, and counts of the requests
// that the nodes handle from then on.
func manyRanges(t *testing.T, ranges int) (*world, *user, map[kv.Verb]int) {
	w := newWorld(t, 1, 3)
	for i := 1; i < ranges; i++ {
		w.cluster.Split(key(fmt.Sprintf("k%05d", i)))
	}
	for i, r := range w.cluster.Ranges {
		r.Leader = ids.NodeID(i/2%3 + 1)
	}
	u, handled := w.newUser(1), map[kv.Verb]int{}
	u.wait(put("a", "first"), 0)
	u.wait(scanAll(), 0)
	w.handle = func(n ids.NodeID, r *kv.Request) *kv.Response {
		handled[r.Verb]++
		return w.cluster.Handle(n, r)
	}
	return w, u, handled
}

func TestAScanOfManyRangesStartsWithOneRequestPerNode(t *testing.T) {
	t.Parallel()
	w, u, handled := manyRanges(t, 10_000)
	const roundTrip = 50 * time.Millisecond
	w.delay = map[ids.NodeID]time.Duration{1: roundTrip, 2: roundTrip, 3: roundTrip}
	began := w.now
	r := u.wait(scanAll(), 0)
	if trips := (w.now - began) / roundTrip; len(r.Rows) != 1 || trips != 2 ||
		handled[kv.VerbNodeTimestamp] != 3 || handled[kv.VerbReadTimestamp] != 0 {
		t.Errorf("%d rows after %d round trips and the requests %v", len(r.Rows), trips, handled)
	}
}

// A command-line tool starts with an empty cache. It needs a few lookups to find the leaders,
// whether or not the first ranges have them all.
func TestAColdScanOfManyRangesAsksEachNodeOnce(t *testing.T) {
	t.Parallel()
	for _, run := range []int{2, 4000} { // neighbours with the same leader
		w, _, handled := manyRanges(t, 10_000)
		for i, r := range w.cluster.Ranges {
			r.Leader = ids.NodeID(i/run%3 + 1)
		}
		last := w.cluster.Holder(key("k09999"))
		last.Clock = hlc.New(last.Clock.Wall()+1000, 0)
		r := w.newUser(2).wait(scanAll(), 0)
		if r.Timestamp != last.Clock || handled[kv.VerbNodeTimestamp] != 3 ||
			handled[kv.VerbReadTimestamp] > 2 {
			t.Errorf("got %v at %v, want %v; requests: %v", r.Code, r.Timestamp, last.Clock, handled)
		}
	}
}

// Whatever keeps a node from vouching for a range, the snapshot includes that range's writes.
func TestRangesThatNoNodeCoversAreAskedThemselves(t *testing.T) {
	t.Parallel()
	const last = "k00099"
	for name, trouble := range map[string]func(*world){
		"nothing":           func(*world) {},
		"an unknown leader": func(w *world) { w.users[0].core.cache.forgetLeader(2) },
		"a dead node":       func(w *world) { w.leadAllFrom(2, 1); w.down[2] = true },
		"a paused node":     func(w *world) { w.leadAllFrom(2, 1); w.pause(2) },
		"an earlier release": func(w *world) {
			w.handle = func(n ids.NodeID, r *kv.Request) *kv.Response {
				if n == 2 && r.Verb == kv.VerbNodeTimestamp {
					return &kv.Response{ID: r.ID, Code: kv.CodeUnknownVerb}
				}
				return w.cluster.Handle(n, r)
			}
		},
		"one row per page": func(w *world) {
			w.handle = func(n ids.NodeID, r *kv.Request) *kv.Response {
				out := w.cluster.Handle(n, r)
				if r.Verb == kv.VerbNodeTimestamp && len(out.Rows) > 1 {
					out.Timestamp = w.cluster.Holder(out.Rows[0].Key).Clock
					out.More, out.ResumeKey, out.Rows = true, out.Rows[1].Key, out.Rows[:1]
				}
				return out
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w, u, _ := manyRanges(t, 100)
			ahead := w.cluster.Holder(key(last)) // led by node 2
			ahead.Clock = hlc.New(ahead.Clock.Wall()+1000, 0)
			trouble(w)
			scan := scanAll()
			scan.Ahead.Unchecked = true
			if r := u.wait(scan, 0); r.Code != kv.CodeOK || r.Timestamp != ahead.Clock {
				t.Errorf("got %v at %v, want the snapshot %v", r.Code, r.Timestamp, ahead.Clock)
			}
		})
	}
}

func (w *world) leadAllFrom(from, to ids.NodeID) {
	for _, r := range w.cluster.Ranges {
		if r.Leader == from {
			r.Leader = to
		}
	}
}

// shortLookups answers lookups as a driver does that is busy or collecting reports.
type shortLookups struct {
	*user
	lookups int
}

func (s *shortLookups) Lookup(token uint64, r *adminpb.LookupRequest) {
	if s.lookups++; r.AcceptCached {
		r.Limit = min(r.Limit, 4) // busyLookupRanges in server/internal/driver
	}
	s.user.Lookup(token, r)
}

// driverless answers only the lookups that a node's cache may serve, except for the first.
type driverless struct{ shortLookups }

func (d *driverless) Lookup(token uint64, r *adminpb.LookupRequest) {
	if d.lookups++; d.lookups > 1 && r.AcceptCached {
		d.user.Lookup(token, r)
		return
	}
	d.w.after(time.Millisecond, func() {
		d.do(func(now time.Duration) { d.core.LookupDone(now, token, nil, errors.New("unavailable")) })
	})
}

func TestAFailedLookupIsRepeatedFromANodesCache(t *testing.T) {
	t.Parallel()
	u := &driverless{shortLookups{user: newWorld(t, 1, 3).newUser(1)}}
	u.core.effects = u
	if r := u.wait(put("a", "v"), time.Minute); r.Code != kv.CodeOK {
		t.Errorf("got %v after %d lookups", r.Code, u.lookups)
	}
}

func TestAColdScanAsksNodesWhileTheDriverIsBusy(t *testing.T) {
	t.Parallel()
	w, _, handled := manyRanges(t, 10_000)
	const roundTrip = 50 * time.Millisecond
	w.delay = map[ids.NodeID]time.Duration{1: roundTrip, 2: roundTrip, 3: roundTrip}
	short := &shortLookups{user: w.newUser(2)}
	short.core.effects = short
	began := w.now
	if r := short.wait(scanAll(), 0); r.Code != kv.CodeOK || handled[kv.VerbReadTimestamp] > 64 {
		t.Errorf("got %v after %v, %d lookups and the requests %v",
			r.Code, w.now-began, short.lookups, handled)
	}
}

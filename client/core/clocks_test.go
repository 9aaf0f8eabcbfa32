package core

import (
	"fmt"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// clockWorld has a range for each node. Its last node runs the driver.
type clockWorld struct {
	*world
	u        *user
	spare    int
	old      map[ids.NodeID]bool // nodes that do not know the verb
	requests map[string]int
}

func newClockWorld(t *testing.T, seed uint64, size int) *clockWorld {
	w := &clockWorld{world: newWorld(t, seed, size), spare: 1, old: map[ids.NodeID]bool{}}
	var nodes []ids.NodeID
	for i := range size {
		if nodes = append(nodes, ids.NodeID(i+1)); i > 0 {
			w.cluster.Split(key(fmt.Sprintf("k%02d", i+1)))
		}
	}
	w.u = w.newUser(1)
	for i, r := range w.cluster.Ranges {
		r.Leader, r.Clock = nodes[i], hlc.New(r.Clock.Wall()+int64(i), 0)
		w.u.core.link(nodes[i])
	}
	w.requests = map[string]int{}
	w.handle = func(n ids.NodeID, r *kv.Request) *kv.Response {
		if r.Verb != kv.VerbCollectClocks {
			w.requests[r.Verb.String()]++
			return w.cluster.Handle(n, r)
		}
		w.requests[[]string{"collect", "ping", "delegate"}[r.ClocksMode()]]++
		out := &kv.Response{}
		switch {
		case w.old[n]:
			out.Code = kv.CodeUnknownVerb
		case r.ClocksMode() != kv.ClocksPing:
			out.Timestamp = w.highest()
		case int(n) == size:
			out = kv.NodeList(nodes, w.spare)
		}
		out.ID = r.ID
		return out
	}
	return w
}

func (w *clockWorld) highest() hlc.Timestamp { return w.cluster.Ranges[len(w.cluster.Ranges)-1].Clock }

// collect makes concurrent calls. It returns the last response, and the requests other than the
// pings of failure detection.
func (w *clockWorld) collect(mode kv.ClocksMode, callers int) (last kv.Response, requests string) {
	clear(w.requests)
	left := callers
	for range callers {
		w.u.call(*kv.CollectClocks(mode), 0, func(r *kv.Response) { last, left = *r, left-1 })
	}
	if w.run(time.Hour, func() bool { return left == 0 }); left > 0 || last.Code != kv.CodeOK {
		w.t.Fatalf("%d calls are unfinished, and the last has the code %v", left, last.Code)
	}
	w.run(10*time.Millisecond, func() bool { return false })
	delete(w.requests, verbPing.String())
	return last, fmt.Sprint(w.requests)
}

func TestTheRequestsOfCollectingClocks(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name           string
		nodes, callers int
		mode           kv.ClocksMode
		prepare        func(*clockWorld)
		want           string
	}{
		{"a client", 27, 1, kv.ClocksCollect, func(*clockWorld) {}, "map[collect:1]"},
		{"a node", 5, 1, kv.ClocksHere, func(*clockWorld) {}, "map[ping:5]"},
		{"shared rounds", 5, 100, kv.ClocksHere, func(*clockWorld) {}, "map[ping:10]"},
		{"a dead node", 5, 1, kv.ClocksHere, func(w *clockWorld) { w.kill(2) }, "map[ping:4]"},
		{"a large cluster", 27, 100, kv.ClocksHere, func(*clockWorld) {}, "map[delegate:2]"},
		{"its driver", 27, 1, kv.ClocksHere, func(w *clockWorld) { w.u.core.SetNode(27) }, "map[ping:27]"},
		{"an old node", 3, 1, kv.ClocksCollect, func(w *clockWorld) { w.old[1] = true }, "map[collect:1]"},
		{
			"an old driver", 3, 1, kv.ClocksHere, func(w *clockWorld) { w.old[3] = true },
			"map[node-timestamp:3 ping:6]",
		},
		{
			"only old nodes", 3, 1, kv.ClocksCollect,
			func(w *clockWorld) { w.old = map[ids.NodeID]bool{1: true, 2: true, 3: true} },
			"map[node-timestamp:3 ping:6]",
		},
	} {
		w := newClockWorld(t, 1, c.nodes)
		if c.mode == kv.ClocksHere {
			w.u.core.SetNode(1)
		}
		c.prepare(w)
		w.collect(c.mode, 1)
		if r, got := w.collect(c.mode, c.callers); got != c.want || r.Rows != nil {
			t.Errorf("%s: got %s and the uncovered spans %q, want %s", c.name, got, r.Spans(), c.want)
		}
	}
}

func TestSilentNodesBeyondTheSpareLeaveTheirRangesUncovered(t *testing.T) {
	t.Parallel()
	for spare, silence := range []func(*world, ids.NodeID){(*world).kill, (*world).pause, (*world).kill} {
		w := newClockWorld(t, 1, 7)
		w.spare = spare
		var want []kv.Check
		for _, n := range []ids.NodeID{2, 4, 6}[:spare+1] {
			if r, _ := w.collect(kv.ClocksHere, 1); r.Rows != nil {
				t.Errorf("%d of %d spare nodes left %q uncovered", len(want), spare, r.Spans())
			}
			silence(w.world, n)
			d := w.cluster.Ranges[n-1].Desc
			want = append(want, kv.Check{Key: d.Start, End: d.End})
		}
		r, _ := w.collect(kv.ClocksHere, 1)
		if fmt.Sprint(r.Spans()) != fmt.Sprint(want) || r.Timestamp < w.highest() {
			t.Errorf("got %v and %q, want %v and %q", r.Timestamp, r.Spans(), w.highest(), want)
		}
		// The next round does not wait for the same spans, but notices when they have a leader.
		if _, got := w.collect(kv.ClocksHere, 1); w.requests["node-timestamp"] != 7-len(want) {
			t.Errorf("a round beside known unavailable ranges sent %s", got)
		}
		for _, r := range w.cluster.Ranges {
			r.Leader = 1
		}
		if r, _ := w.collect(kv.ClocksHere, 1); r.Rows != nil {
			t.Errorf("%q stayed uncovered after a failover", r.Spans())
		}
	}
}

func TestARestrictedClientOfOldNodesNeedsThemAll(t *testing.T) {
	t.Parallel()
	w := newClockWorld(t, 1, 3)
	w.handle = func(_ ids.NodeID, r *kv.Request) *kv.Response {
		if r.Verb == kv.VerbNodeTimestamp {
			return &kv.Response{ID: r.ID, Code: kv.CodeDenied}
		}
		return &kv.Response{ID: r.ID, Code: kv.CodeUnknownVerb}
	}
	for dead := range 2 {
		if r, _ := w.collect(kv.ClocksCollect, 1); len(r.Rows) != dead {
			t.Errorf("with %d dead nodes, %q is uncovered", dead, r.Spans())
		}
		w.kill(3)
	}
}

func TestCollectingClocksEndsDespiteFaultsAndDeadlines(t *testing.T) {
	t.Parallel()
	for seed := range uint64(40) {
		w := newClockWorld(t, seed, 3+int(seed%10))
		w.u.core.SetNode(ids.NodeID(seed % 3))
		w.faults, w.old[ids.NodeID(seed%4)] = true, true
		left := 30
		for i := range left {
			w.after(time.Duration(w.rng.IntN(3000))*time.Millisecond, func() {
				mode := []kv.ClocksMode{kv.ClocksCollect, kv.ClocksHere}[i%2]
				deadline := time.Duration(i%3*w.rng.IntN(5)) * time.Millisecond
				w.u.call(*kv.CollectClocks(mode), deadline, func(r *kv.Response) {
					if left--; r.Code != kv.CodeOK && (deadline == 0 || r.Code != kv.CodeUnavailable) {
						t.Errorf("seed %d: a call ended with %v: %s", seed, r.Code, r.Message)
					}
				})
			})
		}
		if w.run(time.Hour, func() bool { return left == 0 }); left > 0 {
			t.Errorf("seed %d: %d calls never ended", seed, left)
		}
	}
}

func TestWithoutRemovesExactlyTheOtherKeys(t *testing.T) {
	t.Parallel()
	const bits = 6
	spansOf := func(set int) (spans []kv.Check) {
		for i := range byte(bits) {
			if last := len(spans) - 1; set>>i&1 == 0 {
				continue
			} else if last >= 0 && spans[last].End[0] == i {
				spans[last].End = []byte{i + 1}
			} else {
				spans = append(spans, kv.Check{Key: []byte{i}, End: []byte{i + 1}})
			}
		}
		return spans
	}
	for a := range 1 << bits {
		for b := range 1 << bits {
			got, want := without(spansOf(a), spansOf(b)), spansOf(a&^b)
			if fmt.Sprint(got) != fmt.Sprint(want) {
				t.Fatalf("%v without %v is %v", spansOf(a), spansOf(b), got)
			}
		}
	}
}

// The client may have seen an expiry on a node for which the round does not wait.
func TestASnapshotIsNotBelowTheClientsOwnStamp(t *testing.T) {
	t.Parallel()
	w := newClockWorld(t, 1, 3)
	seen := w.highest() + hlc.New(50, 0)
	w.u.core.Stamp(0, seen)
	w.handle = func(_ ids.NodeID, r *kv.Request) *kv.Response {
		return &kv.Response{ID: r.ID, Timestamp: seen - 1}
	}
	if r, _ := w.collect(kv.ClocksCollect, 1); r.Timestamp < seen {
		t.Errorf("the snapshot is %v, but the client has seen %v", r.Timestamp, seen)
	}
}

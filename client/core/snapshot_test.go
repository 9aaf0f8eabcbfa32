package core

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client/internal/model"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// roundWorld has one reader, whose messages the test delivers in any order. Writes take no time, so
// the states that have existed are known exactly.
type roundWorld struct {
	*rand.Rand
	cluster  *model.Cluster
	core     *Core
	now      time.Duration
	messages []func()
	sent     []kv.Request
	keys     []string
	states   [][]hlc.Timestamp // the versions of the keys, after each write
	result   *kv.Response
	edit     func(*kv.Request, *kv.Response)
}

func newRoundWorld(seed uint64, v version.Cluster) *roundWorld {
	w := &roundWorld{
		Rand: rand.New(rand.NewPCG(seed, 1)), cluster: model.New(3), now: 1,
		keys: []string{"a", "b", "m", "n", "y", "z"},
	}
	w.cluster.Split(key("m"))
	w.cluster.Split(key("y"))
	for i, r := range w.cluster.Ranges {
		r.Leader = ids.NodeID(i + 1)
	}
	w.states = [][]hlc.Timestamp{make([]hlc.Timestamp, len(w.keys))}
	for i := range w.keys {
		w.write(i)
	}
	w.core = New(Config{Client: 1, Random: w.Uint64}, w)
	w.core.SetClusterVersion(v)
	return w
}

func (w *roundWorld) Send(n ids.NodeID, r *kv.Request) {
	request := *r
	w.sent = append(w.sent, request)
	w.messages = append(w.messages, func() {
		response, stamp := w.cluster.Handle(n, &request), w.cluster.Stamp(n, 1)
		if w.edit != nil {
			w.edit(&request, response)
		}
		w.messages = append(w.messages, func() {
			w.core.NodeStamp(w.now, n, stamp)
			w.core.Response(w.now, n, response)
		})
	})
}

func (w *roundWorld) Lookup(token uint64, r *adminpb.LookupRequest) {
	w.messages = append(w.messages, func() { w.core.LookupDone(w.now, token, w.cluster.Lookup(r), nil) })
}

// write writes a key, unless it is held.
func (w *roundWorld) write(i int) {
	r := put(w.keys[i], "v")
	r.Identity = kv.Identity{Client: 2, Sequence: w.Uint64(), Floor: 1}
	if out := w.cluster.Handle(w.cluster.Holder(r.Key).Leader, &r); out.Code == kv.CodeOK {
		next := slices.Clone(w.states[len(w.states)-1])
		next[i] = out.Timestamp
		w.states = append(w.states, next)
	}
}

// disturb does something that the reader must tolerate.
func (w *roundWorld) disturb() {
	rg, n := w.cluster.Ranges[w.IntN(len(w.cluster.Ranges))], ids.NodeID(1+w.IntN(3))
	switch w.IntN(16) {
	case 0, 1:
		rg.Clock += hlc.Timestamp(w.IntN(1000))
	case 2, 3, 4:
		w.core.NodeStamp(w.now, n, w.cluster.Stamp(n, 1))
	case 5:
		rg.Leader = n
	case 6:
		w.cluster.Split(key(w.keys[w.IntN(len(w.keys))]))
	case 7:
		w.cluster.Merge(rg.Desc.Start)
	case 8, 9:
		w.cluster.ExpireHolds()
	default:
		w.write(w.IntN(len(w.keys)))
	}
}

func (w *roundWorld) start(r kv.Request) *Call {
	w.result, w.sent = nil, nil
	call := &Call{Request: r, Done: func(r *kv.Response) { w.result = new(*r) }}
	w.core.Start(w.now, call)
	return call
}

func (w *roundWorld) tick() {
	w.now = max(w.now, w.core.Next())
	w.core.Tick(w.now)
}

// trip delivers all requests and their responses.
func (w *roundWorld) trip() {
	if len(w.messages) == 0 {
		w.tick()
	}
	for range 2 {
		all := w.messages
		w.messages = nil
		for _, deliver := range all {
			deliver()
		}
	}
}

// run runs a call, with something before each round trip, and counts those.
func (w *roundWorld) run(r kv.Request, before func()) (trips int) {
	for w.start(r); w.result == nil && trips < 100; trips++ {
		if before != nil {
			before()
		}
		w.trip()
	}
	return trips
}

func (w *roundWorld) count(v kv.Verb) int {
	return len(slices.DeleteFunc(slices.Clone(w.sent), func(r kv.Request) bool { return r.Verb != v }))
}

func (w *roundWorld) writeAll() {
	for i := range w.keys {
		w.write(i)
	}
}

func (w *roundWorld) getAll() kv.Request {
	r := kv.Request{Verb: kv.VerbNodeRead, Key: key(w.keys[0])}
	for _, k := range w.keys {
		r.Checks = append(r.Checks, kv.Check{Key: key(k)})
	}
	return r
}

// reads returns each kind of read, with the indexes of the keys that it returns.
func (w *roundWorld) reads() ([]kv.Request, [][]int) {
	limited, reverse, checked := scanAll(), scanAll(), w.getAll()
	limited.Limit, reverse.Limit, reverse.Flags, checked.Flags = 4, 3, kv.FlagReverse, kv.FlagKeysOnly
	all := []int{0, 1, 2, 3, 4, 5}
	return []kv.Request{w.getAll(), scanAll(), limited, reverse, checked},
		[][]int{all, all, all[:4], {5, 4, 3}, all}
}

// checkResult requires that the keys at the result's snapshot form one of the states from first on.
func (w *roundWorld) checkResult(keys []int, first int) error {
	if w.result == nil || w.result.Code != kv.CodeOK {
		return fmt.Errorf("the result is %+v", w.result)
	}
	var got []hlc.Timestamp
	for n, i := range keys {
		r := get(w.keys[i])
		r.Timestamp = w.result.Timestamp
		got = append(got, w.cluster.Handle(w.cluster.Holder(r.Key).Leader, &r).Timestamp)
		if n < len(w.result.Rows) && w.result.Rows[n].Version != got[n] {
			return fmt.Errorf("row %d is not from the snapshot", n)
		}
	}
	for _, state := range w.states[first:] {
		if slices.EqualFunc(keys, got, func(i int, v hlc.Timestamp) bool { return state[i] == v }) {
			return nil
		}
	}
	return fmt.Errorf("the versions %v are none of %v", got, w.states[first:])
}

func checkRandomRounds() error {
	for seed := range uint64(1200) {
		w := newRoundWorld(seed, []version.Cluster{version.Newest, version.Newest, version.Oldest}[seed%3])
		if w.IntN(4) > 0 {
			w.run(scanAll(), nil)
		}
		requests, keys := w.reads()
		for range 3 {
			kind, calm := w.IntN(len(requests)), 1+w.IntN(6)
			w.disturb()
			w.disturb()
			first := len(w.states) - 1
			w.start(requests[kind])
			for step := 0; w.result == nil && step < 2000; step++ {
				switch {
				case step < 100 && w.IntN(calm+1) == 0:
					w.disturb()
				case len(w.messages) == 0:
					w.tick()
				default:
					i := w.IntN(len(w.messages))
					deliver := w.messages[i]
					w.messages = slices.Delete(w.messages, i, i+1)
					deliver()
				}
			}
			if err := w.checkResult(keys[kind], first); err != nil {
				return fmt.Errorf("seed %d, read %d: %w", seed, kind, err)
			}
		}
	}
	return nil
}

func checkBusyRounds() error {
	for kind := range 5 {
		w := newRoundWorld(1, version.Newest)
		w.run(scanAll(), nil)
		requests, keys := w.reads()
		first := len(w.states) - 1
		trips := w.run(requests[kind], w.writeAll)
		if err := w.checkResult(keys[kind], first); err != nil {
			return err
		}
		if requests[kind].Limit == 0 && trips != 3 || w.cluster.Holds() > 0 {
			return fmt.Errorf("read %d: %d round trips, %d holds left", kind, trips, w.cluster.Holds())
		}
		for _, r := range w.sent {
			if r.IsHold() && requests[kind].Limit == 4 && string(r.Key) >= string(key("y")) {
				return errors.New("a scan held keys beyond its limit")
			}
		}
	}
	return nil
}

func checkAgeSurvives() error {
	w := newRoundWorld(1, version.Newest)
	w.run(scanAll(), nil)
	left := 6
	w.run(w.getAll(), func() {
		if left--; left > 0 {
			w.cluster.ExpireHolds()
			w.writeAll()
		}
	})
	var ages []hlc.Timestamp
	for _, r := range w.sent {
		if r.IsHold() {
			ages = append(ages, r.Age)
		}
	}
	if len(ages) <= len(w.cluster.Ranges) || len(slices.Compact(ages)) != 1 {
		return fmt.Errorf("the holds have the ages %v", ages)
	}
	return nil
}

func checkUncertifiedPage() error {
	w := newRoundWorld(1, version.Newest)
	w.run(scanAll(), nil)
	r := scanAll()
	r.End = key("c")
	if w.run(r, nil); len(w.sent) != 1 {
		return fmt.Errorf("a certified page took %d requests", len(w.sent))
	}
	w.edit = func(r *kv.Request, out *kv.Response) { out.Count = 0 }
	if w.run(r, nil); w.count(kv.VerbRefresh) != 1 || len(w.result.Rows) != 2 {
		return fmt.Errorf("%d refreshes for %+v", w.count(kv.VerbRefresh), w.result)
	}
	return nil
}

func TestRounds(t *testing.T) {
	t.Parallel()
	for name, check := range map[string]func() error{
		"return a state that was current":          checkRandomRounds,
		"hold busy keys once":                      checkBusyRounds,
		"keep their age":                           checkAgeSurvives,
		"validate one range if that has had locks": checkUncertifiedPage,
	} {
		if err := check(); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestAQuietReadTakesOneRequestPerNode(t *testing.T) {
	t.Parallel()
	w := newRoundWorld(1, version.Newest)
	w.cluster.Split(key("b"))
	w.run(scanAll(), nil)
	if trips := w.run(w.getAll(), nil); trips != 1 || len(w.sent) != 3 {
		t.Errorf("keys: %d round trips, %d requests", trips, len(w.sent))
	}
	if trips := w.run(scanAll(), nil); trips != 1 || w.count(kv.VerbNodeRead) != 3 || len(w.sent) != 4 {
		t.Errorf("a scan: %d round trips, %d requests", trips, len(w.sent))
	}
}

func TestNoNewFieldOrVerbIsSentBeforeFinalize(t *testing.T) {
	t.Parallel()
	w := newRoundWorld(1, version.Oldest)
	requests, _ := w.reads()
	check := func() {
		for _, r := range w.sent {
			if r.Since != 0 || r.Age != 0 || r.Verb > kv.VerbMode {
				t.Errorf("sent %+v", r)
			}
		}
	}
	for _, r := range requests {
		left := 8
		w.run(r, func() {
			if left--; left > 0 {
				w.writeAll()
			}
		})
		check()
	}
	w.core.Commit(w.now, &Commit{
		Writes: []kv.Op{{Key: key("a")}, {Key: key("z")}}, Done: func(*kv.Response) {},
	})
	check()
}

func TestACancelledReadReleasesItsHolds(t *testing.T) {
	t.Parallel()
	w := newRoundWorld(1, version.Newest)
	w.run(scanAll(), nil)
	call := w.start(w.getAll())
	w.writeAll()
	w.trip()
	w.core.Cancel(w.now, call) // the holds are on their way
	w.trip()
	if w.result.Code != kv.CodeUnavailable || w.count(kv.VerbReserve) == 0 || w.cluster.Holds() > 0 {
		t.Errorf("%d holds after %+v", w.cluster.Holds(), w.result)
	}
}

// Nodes limit the keys that readers hold, and the time that they have to check them.
func TestAReadOfVeryManyBusyKeysEnds(t *testing.T) {
	t.Parallel()
	for _, maySpan := range []bool{true, false} {
		w := newRoundWorld(1, version.Newest)
		w.run(scanAll(), nil)
		r, denied := w.getAll(), false
		for i := range kv.MaxHoldChecks {
			r.Checks = append(r.Checks, kv.Check{Key: key(fmt.Sprint("c", i))})
		}
		w.edit = func(r *kv.Request, out *kv.Response) {
			isSpan := func(c kv.Check) bool { return len(c.End) > 0 }
			if r.IsHold() && len(r.Checks) == kv.MaxHoldChecks && !denied {
				w.cluster.ExpireHolds()
			} else if !maySpan && (len(r.End) > 0 || slices.ContainsFunc(r.Checks, isSpan)) {
				out.Code, denied = kv.CodeDenied, true
			}
		}
		first := len(w.states) - 1
		w.run(r, w.writeAll)
		if err := w.checkResult([]int{0, 1, 2, 3, 4, 5}, first); err != nil || w.cluster.Holds() > 0 {
			t.Errorf("may read spans %v: %d holds left, %v", maySpan, w.cluster.Holds(), err)
		}
	}
}

func TestAListOfSessionsIsNotChecked(t *testing.T) {
	t.Parallel()
	w := newRoundWorld(1, version.Newest)
	w.cluster.AddSystemRange()
	w.edit = func(_ *kv.Request, out *kv.Response) { out.Count = 0 } // as beside a lock
	w.run(kv.Request{Verb: kv.VerbScan, Key: []byte{kv.SessionPrefix}, End: kv.SessionsEnd()}, nil)
	if w.result.Code != kv.CodeOK || len(w.sent) != 1 {
		t.Errorf("sent %+v, and got %+v", w.sent, w.result)
	}
}

func TestADistantClientTakesNoHolds(t *testing.T) {
	t.Parallel()
	for _, oldNode := range []bool{false, true} {
		w := newRoundWorld(1, version.Newest)
		w.run(scanAll(), nil)
		w.core.AssumeRoundTrip(3 * holdTime)
		w.edit = func(r *kv.Request, out *kv.Response) {
			if oldNode && r.Verb == kv.VerbChooseSnapshot {
				out.Code = kv.CodeUnknownVerb
			}
		}
		first := len(w.states) - 1
		w.run(w.getAll(), sync.OnceFunc(w.writeAll))
		if err := w.checkResult([]int{0, 1, 2, 3, 4, 5}, first); err != nil {
			t.Error(err)
		}
		brief := slices.ContainsFunc(w.sent, func(r kv.Request) bool { return r.Flags&kv.FlagBrief != 0 })
		if brief || w.count(kv.VerbChooseSnapshot) != 1 || (w.count(kv.VerbReserve) > 0) != oldNode {
			t.Errorf("with an old node %v: sent %+v", oldNode, w.sent)
		}
	}
}

func TestTheResponseLimitAppliesToAllKeysTogether(t *testing.T) {
	t.Parallel()
	w := newRoundWorld(1, version.Oldest)
	w.edit = func(r *kv.Request, out *kv.Response) {
		if string(r.Key) == string(key("m")) && r.Verb == kv.VerbGet {
			out.Value = make([]byte, 1000)
		}
		if refusal := r.ReserveResponse(len(out.Value)); refusal != nil {
			*out = *refusal
			out.ID = r.ID
		}
	}
	r := w.getAll()
	r.ResponseLimit = 500
	if w.run(r, nil); w.result.NeededBytes() != 1005 {
		t.Fatalf("got %+v", w.result)
	}
	r.ResponseLimit = 1005
	if w.run(r, nil); w.result.Code != kv.CodeOK || len(w.result.Rows[2].Value) != 1000 {
		t.Errorf("got %+v", w.result)
	}
}

// A node that leads both halves of a range sends no redirect.
func TestARefreshLearnsOfSplits(t *testing.T) {
	t.Parallel()
	w := newRoundWorld(1, version.Newest)
	w.run(scanAll(), nil)
	var reads []kv.Check
	for i := range 10 {
		reads = append(reads, kv.Check{Key: key(fmt.Sprint("c", i))})
		w.cluster.Split(reads[i].Key)
	}
	for _, want := range []int{3, 1} { // the first time with a lookup
		trips, done := 0, false
		w.core.Commit(w.now, &Commit{
			Since: 1 << 20, Reads: reads, Done: func(r *kv.Response) { done = r.Code == kv.CodeOK },
		})
		for ; !done && trips < 20; trips++ {
			w.trip()
		}
		if trips != want {
			t.Errorf("%d round trips, want %d", trips, want)
		}
	}
}

func TestUnionContainsExactlyItsParts(t *testing.T) {
	t.Parallel()
	rng := rand.New(rand.NewPCG(1, 1))
	keys := []string{"a", "a\x00", "a\x00\x00", "b", "c", "c\x00", "d", "e"}
	for range 2000 {
		var parts []kv.Check
		for range 1 + rng.IntN(4) {
			i, j := rng.IntN(len(keys)), rng.IntN(len(keys))
			if parts = append(parts, kv.Check{Key: key(keys[i])}); j > i {
				parts[len(parts)-1].End = key(keys[j])
			}
		}
		union := Union(parts)
		for _, k := range keys {
			if c := (kv.Check{Key: key(k)}); Contains(union, c) != Covers(parts, []kv.Check{c}) {
				t.Fatalf("%q in %q, from %q", k, union, parts)
			}
		}
		for _, c := range parts {
			if !Contains(union, c) {
				t.Fatalf("%q lacks %q", union, c)
			}
		}
	}
}

package ranges

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// watcher follows a span across ranges and leader changes, as a client does. It keeps one piece per
// range, each with its own resume position.
type watcher struct {
	w      *world
	began  hlc.Timestamp
	pieces []*piece
	bytes  int // size of each page
	ends   int // watches that ended

	previous []byte // prefix of the keys whose previous values it requests
}

type piece struct {
	start, end []byte
	at         hlc.Timestamp
	node       *node
	watch      *Watch
	woken      bool
	got        []mvcc.Change
	previous   map[int]string // keyed by the change's position in got
}

func (w *world) watch(start, end string, after hlc.Timestamp) *watcher {
	return &watcher{w: w, began: after, bytes: 1 << 20, pieces: []*piece{
		{start: key(start), end: key(end), at: after},
	}}
}

// begin starts watching a piece at its range's leader, and splits off any part beyond that range.
func (x *watcher) begin(p *piece) {
	for _, n := range x.w.nodes[1:] {
		if n.down {
			continue
		}
		r := n.table.find(p.start)
		if r == nil || !r.state.Load().leads() {
			continue
		}
		if end := r.descriptor().GetEnd(); bytes.Compare(end, p.end) < 0 {
			x.pieces = append(x.pieces, &piece{start: end, end: p.end, at: p.at})
			p.end = end
		}
		p.node, p.woken = n, true
		p.watch = n.table.Watch(&kv.Request{
			Key: p.start, End: p.end, Timestamp: p.at, Value: x.previous,
		}, func() { p.woken = true })
		return
	}
}

// read consumes the available changes, up to the given number of pages.
func (x *watcher) read(pages int) {
	x.w.t.Helper()
	for i := 0; i < len(x.pieces); i++ {
		p := x.pieces[i]
		if p.watch != nil && p.node.down {
			p.watch = nil
		}
		if p.watch == nil {
			x.begin(p)
			x.w.runUntilIdle()
		}
		for range pages {
			if p.watch == nil || !p.woken || !x.page(p) {
				break
			}
		}
	}
}

func (x *watcher) page(p *piece) (more bool) {
	x.w.t.Helper()
	p.woken = false
	resp := p.watch.Next(x.bytes)
	switch {
	case resp == nil:
		x.w.runUntilIdle() // it may wait for a job
		return p.woken
	case resp.Code != kv.CodeOK:
		p.watch.Stop()
		p.at, p.watch = max(p.at, resp.Timestamp), nil
		x.ends++
		if resp.Code != kv.CodeNotLeader && resp.Code != kv.CodeWrongRange {
			x.w.t.Fatalf("a watch ended with %+v", resp)
		}
		return false
	}
	for i, row := range resp.Rows {
		if kv.IsPrevious(&row) {
			if p.previous == nil {
				p.previous = map[int]string{}
			}
			p.previous[len(p.got)-1] = string(row.Value)
			continue
		}
		if row.Version <= p.at || row.Version > resp.Timestamp {
			x.w.t.Fatalf("a page of (%d, %d] has version %d", p.at, resp.Timestamp, row.Version)
		}
		p.got = append(p.got, mvcc.Change{
			Key: row.Key, Value: bytes.Clone(row.Value), Timestamp: row.Version, Deleted: resp.Deleted(i),
		})
	}
	p.at, p.woken = resp.Timestamp, true
	return true
}

// check reads to the end and verifies against the stores that each change arrived once, in order
// within its piece.
func (x *watcher) check() {
	x.w.t.Helper()
	for range 20 {
		x.read(100)
		x.w.runUntilIdle()
	}
	var got, want []mvcc.Change
	for _, p := range x.pieces {
		if p.watch == nil {
			x.w.t.Fatalf("no node serves the watch of [%q, %q)", p.start, p.end)
		}
		for i := 1; i < len(p.got); i++ {
			if p.got[i].Timestamp < p.got[i-1].Timestamp {
				x.w.t.Fatalf("%d comes after %d", p.got[i].Timestamp, p.got[i-1].Timestamp)
			}
		}
		got = append(got, p.got...)
		list, _, err := mvcc.Changes(p.node.store.State().DB(), p.start, p.end, x.began,
			hlc.MaxTimestamp, 1<<30)
		must(x.w.t, err)
		want = append(want, list...)
	}
	mvcc.SortChanges(got)
	mvcc.SortChanges(want)
	for i := range max(len(got), len(want)) {
		if i >= len(got) || i >= len(want) || !sameChange(got[i], want[i]) {
			x.w.t.Fatalf("want %d changes, got %d; first difference at %d: %s",
				len(want), len(got), i, around(got, want, i))
		}
	}
}

func sameChange(a, b mvcc.Change) bool {
	return bytes.Equal(a.Key, b.Key) && bytes.Equal(a.Value, b.Value) &&
		a.Timestamp == b.Timestamp && a.Deleted == b.Deleted
}

func around(got, want []mvcc.Change, i int) string {
	text := func(l []mvcc.Change) string {
		if i < len(l) {
			return fmt.Sprintf("%q at %d", l[i].Key, l[i].Timestamp)
		}
		return "nothing"
	}
	return "got " + text(got) + ", want " + text(want)
}

func TestWatchDeliversPastAndNewChanges(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	w.lease = trueLease
	l := w.leader(2)
	before := l.put("a", "1")
	l.put("a", "2")
	x := w.watch("a", "z", before)
	x.read(10)
	l.put("b", "3")
	wantCode(t, l.do(&kv.Request{Verb: kv.VerbDelete, Key: key("a"), Identity: l.identity()}), kv.CodeOK)
	x.check()
	if n := len(x.pieces[0].got); n != 3 || !x.pieces[0].got[2].Deleted {
		t.Fatalf("got %+v", x.pieces[0].got)
	}
}

// The range has no leases, so each read needs a quorum.
func TestAWatchNeedsNoLease(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	l := w.leader(2)
	before := l.put("a", "1")
	l.put("a", "2")
	x := w.watch("a", "z", before)
	x.check()
	if len(x.pieces[0].got) != 1 {
		t.Fatalf("got %+v", x.pieces[0].got)
	}
	// The first call starts a ReadIndex, and the second sees its result.
	at := x.progress()
	w.runUntilIdle()
	if next := x.progress(); next <= at {
		t.Fatalf("progress stays at %d", next)
	}
}

// progress returns the lowest position of all pieces.
func (x *watcher) progress() hlc.Timestamp {
	x.w.t.Helper()
	least := hlc.MaxTimestamp
	for _, p := range x.pieces {
		at, _, err := p.node.table.Positions([]*Watch{p.watch})
		must(x.w.t, err)
		least = min(least, at[0])
		p.at = max(p.at, at[0])
	}
	return least
}

func TestAnIdleRangeMakesProgressWithoutWork(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	w.lease = trueLease
	l := w.leader(2)
	x := w.watch("a", "z", l.put("a", "1"))
	x.check()
	w.silent()
	applied := l.table.replica(2).state.Load().applied
	before := l.clock.Peek()
	if at := x.progress(); at <= before {
		t.Fatalf("progress is %d, the clock was at %d", at, before)
	}
	if l.table.replica(2).state.Load().applied != applied || len(w.wire) > 0 {
		t.Fatal("progress needed an entry or a message")
	}
}

// Progress must not pass a write that has its timestamp but is not applied yet.
func TestProgressDoesNotPassAWriteInFlight(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	w.lease = trueLease
	if !passedAWriteInFlight(w) {
		return
	}
	t.Fatal("a watch lost a write that was in flight")
}

func passedAWriteInFlight(w *world) bool {
	l := w.leader(2)
	x := w.watch("a", "z", l.put("a", "1"))
	x.check()
	w.silent()
	c := l.start(l.putRequest("b", "2"))
	w.runUntilIdle() // evaluated, but no majority has it
	at := x.progress()
	w.drop = nil
	w.tick(30)
	if c.resp == nil {
		w.t.Fatal("the write is lost")
	}
	x.read(10)
	return at >= c.resp.Timestamp || len(x.pieces[0].got) != 1
}

func TestAWatchSurvivesSplitMergeMoveAndFailover(t *testing.T) {
	t.Parallel()
	w, l, right := halves(t, nil)
	w.lease = trueLease
	x := w.watch("a", "z", l.put("b", "0"))
	write := func(s string) {
		for _, k := range []string{"b", "q"} {
			for _, n := range w.nodes[1:] {
				if r := n.table.find(key(k)); !n.down && r != nil && r.state.Load().leads() {
					n.put(k, s)
					break
				}
			}
		}
	}
	x.read(10)
	write("halves")
	x.read(10)
	w.merge(2, right)
	write("merged")
	x.read(10)
	w.split(2, "h")
	write("split again")
	x.read(10)
	w.transfer(2, l.id%3+1)
	write("led by another")
	x.read(10)
	dead := w.leader(2)
	dead.crash()
	for range 30 {
		w.tick(1)
	}
	w.leader(2)
	write("after a crash")
	x.read(10)
	dead.restart()
	w.tick(30)
	write("all back")
	x.check()
	if x.ends < 3 {
		t.Fatalf("setup failed: only %d watches ended", x.ends)
	}
}

// A slow watcher falls behind the ring, catches up from the store and misses nothing.
func TestASlowWatcherCostsNoMemoryAndMissesNothing(t *testing.T) {
	t.Parallel()
	w := oneNode(t, nil)
	w.lease = leased
	n := w.nodes[1]
	slow, fast := w.watch("a", "z", n.put("a", "1")), w.watch("a", "b", n.clock.Peek())
	slow.bytes = 300 << 10
	slow.read(1)
	fast.read(10)
	value := string(make([]byte, 100<<10))
	for i := range 100 {
		n.put(fmt.Sprint("k", i), value)
		w.runUntilIdle()
	}
	if s := n.table.Watches(); s.Bytes > maxRingBytes || s.Tails != 1 || s.Watches != 2 {
		t.Fatalf("%+v", s)
	}
	slow.check()
	fast.check()
	if n.table.Watches().CatchUps == 0 {
		t.Fatal("no watcher read from the store")
	}
	for _, x := range []*watcher{slow, fast} {
		x.pieces[0].watch.Stop()
	}
	n.put("a", "end")
	w.maintain(int(bufferLinger/time.Second) + 2)
	if s := n.table.Watches(); s.Bytes != 0 || s.Tails != 0 || s.Watches != 0 {
		t.Fatalf("left behind: %+v", s)
	}
}

func TestAWatchBelowTheHistoryThatIsKeptIsTooOld(t *testing.T) {
	t.Parallel()
	w := oneNode(t, nil)
	w.lease = leased
	n := w.nodes[1]
	old := n.put("a", "1")
	n.put("a", "2")
	w.collectGarbage(2)
	x := n.table.Watch(&kv.Request{Key: key("a"), End: key("z"), Timestamp: old}, func() {})
	w.runUntilIdle()
	for {
		resp := x.Next(1 << 20)
		if resp == nil {
			w.runUntilIdle()
			continue
		}
		if resp.Code == kv.CodeOK && len(resp.Rows) == 0 {
			continue
		}
		wantCode(t, resp, kv.CodeBelowThreshold)
		return
	}
}

// All faults are combined in random order, with clocks minutes apart.
func TestWatchersMissNothingWhateverHappens(t *testing.T) {
	t.Parallel()
	for seed := uint64(1); seed <= seedCount(6); seed++ {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			t.Parallel()
			watchAtRandom(t, seed)
		})
	}
}

func watchAtRandom(t *testing.T, seed uint64) {
	r := rand.New(rand.NewPCG(seed, 5))
	w, l, _ := halves(t, nil)
	w.lease = trueLease
	for i, n := range w.nodes[1:] {
		n.ahead = int64(i) * 60_000
	}
	watchers := []*watcher{w.watch("a", "z", l.put("b", "0"))}
	pick := func() ids.RangeID {
		all := w.nodes[1].table.byKey()
		return all[1+r.IntN(len(all)-1)].id // not the system range
	}
	for range 150 {
		switch op := r.IntN(100); {
		case op < 60:
			w.putSomewhere(r)
		case op < 85:
			x := watchers[r.IntN(len(watchers))]
			x.bytes = 1 + r.IntN(4000)
			x.read(1 + r.IntN(3))
		case op < 88 && len(watchers) < 5:
			old := watchers[r.IntN(len(watchers))]
			watchers = append(watchers, w.watch("a", "z", old.began))
		case op < 90:
			for _, n := range w.nodes[1:] {
				for _, l := range n.table.buffers.list() {
					l.mu.Lock()
					l.drop(len(l.ring))
					l.mu.Unlock()
				}
			}
		case op < 94:
			k := string([]byte{byte('b' + r.IntN(24))})
			id := w.nodes[1].table.find(key(k)).id
			w.leader(id).table.Split(id, key(k), func(_, _ *metapb.RangeDescriptor, _ error) {})
			w.runUntilIdle()
		case op < 97:
			if id := pick(); w.leader(id).id != 2 {
				w.transfer(id, 2)
			}
		default:
			w.tick(1)
		}
	}
	w.tick(20)
	for _, x := range watchers {
		x.check()
	}
}

func (w *world) putSomewhere(r *rand.Rand) {
	k := string([]byte{byte('b' + r.IntN(24))})
	l := w.leader(w.nodes[1].table.find(key(k)).id)
	for range 1 + r.IntN(3) {
		l.start(l.putRequest(k, fmt.Sprint(r.IntN(1000))))
	}
	if r.IntN(3) > 0 {
		w.runUntilIdle()
	}
}

// Delivered changes stay in the ring, so a new watcher needs the store only for changes older than
// the buffer.
func TestQuickResumeReadsFromTheRing(t *testing.T) {
	t.Parallel()
	w := oneNode(t, nil)
	w.lease = leased
	n := w.nodes[1]
	x := w.watch("a", "z", n.put("a", "1"))
	x.check()
	at := n.put("b", "2")
	n.put("c", "3")
	x.check()
	before := n.table.Watches().CatchUps
	again := w.watch("a", "z", at)
	again.check()
	if after := n.table.Watches().CatchUps; after != before || len(again.pieces[0].got) != 1 {
		t.Fatalf("%d passes over the store, got %+v", after-before, again.pieces[0].got)
	}
}

// A watcher can get a change before its write is retracted, while the older row is still cached.
func TestAGetIsNotOlderThanAChangeThatAWatcherHas(t *testing.T) {
	t.Parallel()
	w := oneNode(t, func(c *Config) { c.RowCacheBytes = 1 << 20 })
	w.lease = leased
	n := w.nodes[1]
	t.Cleanup(n.table.Close)
	n.put("b", "old")
	n.warm("b")
	x := w.watch("b", "c", n.clock.Peek())
	x.read(10)
	p, r := x.pieces[0], n.table.find(key("b"))

	var second, get *call
	watched, acknowledged := 0, 0
	// The first write's response interrupts the Raft worker between the two writes.
	n.table.Submit(n.putRequest("a", "new"), func(*kv.Response) {
		r.changes.advance(0) // as the job of an earlier entry does
		if resp := p.watch.Next(x.bytes); resp != nil {
			watched = len(resp.Rows)
		}
		get, acknowledged = n.start(&kv.Request{Verb: kv.VerbGet, Key: key("b")}), second.count
	})
	second = n.start(n.putRequest("b", "new"))
	w.runUntilIdle()
	if acknowledged != 0 || watched != 1 {
		t.Fatalf("the watcher got %d changes, after %d responses to the write", watched, acknowledged)
	}
	if string(get.resp.Value) != "new" {
		t.Errorf("a get returned %q after a watcher had the new value", get.resp.Value)
	}
}

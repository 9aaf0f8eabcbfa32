package ranges

import (
	"context"
	"encoding/binary"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// busyNode is a single node with real workers and a lease, for tests that run under -race.
type busyNode struct {
	t     *testing.T
	table *Table
	clock *hlc.Hybrid
	stop  func()
}

func newBusyNode(t *testing.T, rangeSize, rowCache int64) *busyNode {
	t.Helper()
	return newTunedBusyNode(t, func(c *Config) {
		c.RangeSize, c.RowCacheBytes = rangeSize, rowCache
	})
}

func newTunedBusyNode(t *testing.T, tune func(*Config)) *busyNode {
	t.Helper()
	s, err := store.Open(store.Options{
		Dir: "data", FS: vfs.NewMem(), Create: true, ReserveBytes: 1, CacheBytes: 8 << 20,
		MemTableBytes: 4 << 20, Logger: slog.New(slog.DiscardHandler),
	})
	must(t, err)
	clock := &stepping{}
	hybrid := hlc.NewHybrid(clock, hlc.New(clock.Wall(), 0), time.Hour)
	hybrid.SetBound(hlc.MaxTimestamp)
	var lastID atomic.Uint64
	var jobs sync.WaitGroup
	cfg := Config{
		Node: 1, Store: s, Clock: hybrid, Physical: clock,
		Logger:      slog.New(slog.DiscardHandler),
		Execute:     func(job func()) { jobs.Go(job) },
		NextRangeID: func() (ids.RangeID, bool) { return ids.RangeID(100 + lastID.Add(1)), true },
	}
	tune(&cfg)
	table, err := New(cfg)
	must(t, err)
	table.lease = func(*Replica, ids.Term, hlc.Timestamp) multiraft.LeaseState {
		return multiraft.LeaseHeld // no other node could lead
	}
	host, err := multiraft.NewHost(multiraft.Config{
		Node: 1, Store: s, Clock: hybrid, Transport: nowhere{}, Workers: 2,
		Logger: slog.New(slog.DiscardHandler), Gone: table.Gone, OnGone: table.OnGone,
	})
	must(t, err)
	must(t, Bootstrap(s, 1))
	must(t, table.Start(host))
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { must(t, host.Run(ctx)) })
	n := &busyNode{t: t, table: table, clock: hybrid}
	n.stop = func() {
		cancel()
		running.Wait()
		jobs.Wait()
		table.Close()
		must(t, s.Close())
	}
	return n
}

// do submits a request and waits for the response, even if there is no leader yet.
func (n *busyNode) do(req *kv.Request) *kv.Response {
	for {
		answer := make(chan *kv.Response, 1)
		n.table.SubmitBatch([]Call{{req, func(r *kv.Response) { answer <- r }}})
		r := <-answer
		switch r.Code {
		case kv.CodeNotLeader, kv.CodeOverloaded, kv.CodeWrongRange:
			continue
		}
		return r
	}
}

// counter is a key that one writer increments, along with the values that the writer has attempted
// and had acknowledged.
type counter struct {
	key   []byte
	acked atomic.Uint64
	tried atomic.Uint64
	looks atomic.Uint64
}

// raise writes successive counter values, with occasional deletions in between.
func (n *busyNode) raise(c *counter, client uint64, times int, stop func() bool) {
	for i := range times {
		if i%8 == 0 { // a row is cached only while its key is not being written
			enough := c.looks.Load() + 4
			wait.For(n.t, "reads of the key", func() bool { return c.looks.Load() >= enough || stop() })
		}
		if stop() {
			return
		}
		v := c.tried.Add(1)
		verb := kv.VerbPut
		if i%16 == 7 {
			verb = kv.VerbDeleteRange // deletes everything below the current clock
		}
		req := &kv.Request{
			Verb: verb, Key: c.key, Value: binary.BigEndian.AppendUint64(nil, v),
			Identity: kv.Identity{Client: client, Sequence: v, Floor: n.clock.Peek()},
		}
		if verb == kv.VerbDeleteRange {
			req.End, req.Timestamp = append(c.key, 0), n.clock.Peek()
			n.do(req)
			req = &kv.Request{
				Verb: kv.VerbPut, Key: c.key, Value: req.Value, Identity: req.Identity,
			}
			req.Identity.Sequence = uint64(times) + v
		}
		n.do(req)
		c.acked.Store(v)
	}
}

// look reads once and checks that the value is no older than the last acknowledged write, no newer
// than the last attempted one, and repeatable at the response's timestamp.
func (n *busyNode) look(c *counter) string {
	defer c.looks.Add(1)
	before := c.acked.Load()
	r := n.do(&kv.Request{Verb: kv.VerbGet, Key: c.key})
	after := c.tried.Load()
	if r.Code == kv.CodeNotFound && r.Timestamp != 0 {
		if after == before || before == 0 {
			if before != 0 {
				return fmt.Sprintf("read nothing, but %d was acknowledged", before)
			}
		}
	} else if v := binary.BigEndian.Uint64(r.Value); v < before || v > after {
		return fmt.Sprintf("read %d, %d was acknowledged and %d tried", v, before, after)
	}
	again := n.do(&kv.Request{Verb: kv.VerbGet, Key: c.key, Timestamp: r.Timestamp})
	if again.Code != r.Code || string(again.Value) != string(r.Value) {
		return fmt.Sprintf("at %d first %v %x, then %v %x",
			r.Timestamp, r.Code, r.Value, again.Code, again.Value)
	}
	return ""
}

// watch runs writers and readers on a few keys and returns the first incorrect read.
func (n *busyNode) watch(writes int) string {
	counters := make([]counter, 4)
	var wrong atomic.Pointer[string]
	var writers, readers sync.WaitGroup
	var stopped atomic.Bool
	for i := range counters {
		c := &counters[i]
		c.key = key(fmt.Sprint("counter", i))
		writers.Go(func() {
			n.raise(c, uint64(i+1), writes, func() bool { return wrong.Load() != nil })
		})
		readers.Go(func() {
			for !stopped.Load() && wrong.Load() == nil {
				if s := n.look(c); s != "" {
					wrong.Store(&s)
				}
			}
		})
	}
	writers.Go(func() { // causes splits
		for i := 0; i < writes && wrong.Load() == nil; i++ {
			n.do(&kv.Request{
				Verb: kv.VerbPut, Key: key(fmt.Sprint("filler", i)), Value: make([]byte, 500),
				Identity: kv.Identity{Client: 99, Sequence: uint64(i + 1), Floor: n.clock.Peek()},
			})
			if i%20 == 0 {
				n.table.Maintain()
			}
		}
	})
	writers.Wait()
	stopped.Store(true)
	readers.Wait()
	if s := wrong.Load(); s != nil {
		return *s
	}
	return ""
}

// Reads run on their callers' goroutines, concurrently with writes, range deletions and splits.
func TestLeaseReadsSeeEveryAcknowledgedWrite(t *testing.T) {
	t.Parallel()
	for _, rowCache := range []int64{0, 1 << 20} {
		n := newBusyNode(t, 16<<10, rowCache)
		if wrong := n.watch(100); wrong != "" {
			t.Errorf("cache of %d bytes: %s", rowCache, wrong)
		}
		if s := n.table.RowCache(); rowCache > 0 && s.Hits == 0 {
			t.Error("nothing was read from the cache")
		}
		n.stop()
	}
}

// rowsWorld returns a node with a row cache and a lease.
func rowsWorld(t *testing.T) (*world, *node) {
	w := oneNode(t, func(c *Config) { c.RowCacheBytes = 1 << 20 })
	w.lease = leased
	n := w.nodes[1]
	t.Cleanup(n.table.Close)
	return w, n
}

// read gets a key on the caller's goroutine.
func (n *node) read(k string, at hlc.Timestamp) *kv.Response {
	n.w.t.Helper()
	c := n.start(&kv.Request{Verb: kv.VerbGet, Key: key(k), Timestamp: at})
	if c.count != 1 {
		n.w.t.Fatal("the read did not complete synchronously")
	}
	return c.resp
}

// warm reads a key until it is served from the cache. One read is not enough, because the cache may
// drop any insert.
func (n *node) warm(k string) {
	n.w.t.Helper()
	for range 10_000 {
		n.table.WaitRowCache() // otherwise the cache's own goroutine may never run
		before := n.table.RowCache().Hits
		if n.read(k, 0); n.table.RowCache().Hits > before {
			return
		}
	}
	n.w.t.Fatal("the row was never cached")
}

// getAfterSnapshotReads reads an overwritten version often enough to cache it, and then returns the
// key's current value. It also checks that reads of the newest version by timestamp fill the cache.
func getAfterSnapshotReads(t *testing.T) string {
	_, n := rowsWorld(t)
	old := n.put("k", "old")
	n.put("k", "new")
	hit := func(at hlc.Timestamp, reads int) bool {
		before := n.table.RowCache().Hits
		for i := 0; i < reads && n.table.RowCache().Hits == before; i++ {
			n.table.WaitRowCache()
			n.read("k", at)
		}
		return n.table.RowCache().Hits > before
	}
	hit(old, 100)
	value := string(n.read("k", 0).Value)
	if !hit(n.put("k", "newer"), 10_000) {
		t.Error("reads at a timestamp never cached their row")
	}
	return value
}

func TestASnapshotReadCachesOnlyTheNewestVersion(t *testing.T) {
	t.Parallel()
	if got := getAfterSnapshotReads(t); got != "new" {
		t.Errorf("got %q", got)
	}
}

func TestRowFromTheCacheEndsWithAnyWriteOfItsKey(t *testing.T) {
	t.Parallel()
	w, n := rowsWorld(t)
	first := n.put("k", "1")
	n.warm("k")
	at := n.put("k", "2")
	if r := n.read("k", 0); string(r.Value) != "2" || r.Timestamp != at {
		t.Fatalf("after a put got %+v", r)
	}
	n.warm("k")
	if r := n.read("k", first); string(r.Value) != "1" || r.Timestamp != first {
		t.Fatalf("at an older timestamp got %+v", r)
	}
	del := &kv.Request{Verb: kv.VerbDelete, Key: key("k"), Identity: n.identity()}
	wantCode(t, n.do(del), kv.CodeOK)
	wantCode(t, n.read("k", 0), kv.CodeNotFound)
	n.put("k", "3")
	n.warm("k")
	wantCode(t, n.do(&kv.Request{
		Verb: kv.VerbDeleteRange, Key: key("a"), End: key("z"), Identity: n.identity(),
		Timestamp: n.clock.Peek(),
	}), kv.CodeOK)
	wantCode(t, n.read("k", 0), kv.CodeNotFound)
	w.check()
}

// A get waits for a write in flight, although the cache has the row from before it.
func TestARowIsNotServedWhileItsKeyIsBeingWritten(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, func(c *Config) { c.RowCacheBytes = 1 << 20 })
	w.lease = leased
	for _, n := range w.nodes[1:] {
		t.Cleanup(n.table.Close)
	}
	l := w.leader(2)
	l.put("k", "0")
	for i := range 5 {
		next := fmt.Sprint(i + 1)
		l.warm("k")
		put := l.start(l.putRequest("k", next))
		l.step() // evaluated, proposed, on the wire
		get := l.start(&kv.Request{Verb: kv.VerbGet, Key: key("k")})
		if w.runUntilIdle(); string(get.resp.Value) != next || put.count != 1 {
			t.Fatalf("read %q instead of %q", get.resp.Value, next)
		}
	}
	w.check()
}

// The read that fills the cache fixes its timestamp, then a write completes, and then the read gets
// the row from before that write. That row must not be cached as the newest.
func TestRowReadBelowAWriteIsNotTakenForTheNewest(t *testing.T) {
	t.Parallel()
	for _, step := range readSteps[1:] {
		w, n := rowsWorld(t)
		n.put("k", "old")
		resume := n.pauseBefore(step)
		c := n.start(&kv.Request{Verb: kv.VerbGet, Key: key("k")})
		n.put("k", "new")
		resume()
		w.runUntilIdle()
		if string(c.resp.Value) != "old" {
			t.Fatalf("%s: read %+v", step, c.resp)
		}
		for range 100 {
			if r := n.read("k", 0); string(r.Value) != "new" {
				t.Fatalf("%s: then %+v", step, r)
			}
		}
	}
}

// Found by simulator seed 20000559. A read that fills the cache fixes its timestamp. Its key then
// leaves in a split, is written by the right half in another stripe, and returns in a merge. The
// row is stale although its own range saw no write.
func TestRowReadWhileItsKeyWasElsewhereIsNotTakenForTheNewest(t *testing.T) {
	t.Parallel()
	for _, step := range readSteps[1:] {
		w := threeNodes(t, func(c *Config) { c.RowCacheBytes = 1 << 20 })
		w.lease = leased
		l := w.leader(2)
		l.put("x", "old")
		resume := l.pauseBefore(step)
		c := l.start(&kv.Request{Verb: kv.VerbGet, Key: key("x")})
		_, d := w.split(2, "m")
		w.tick(3)
		right := ids.RangeID(d.GetRangeId())
		if w.leader(right) != l {
			t.Fatal("the halves have different leaders")
		}
		l.put("x", "new")
		w.merge(2, right)
		resume()
		w.runUntilIdle()
		if c.count != 1 {
			t.Fatalf("%s: got %d responses", step, c.count)
		}
		l.table.WaitRowCache()
		if r := l.read("x", 0); string(r.Value) != "new" {
			t.Errorf("%s: read %q, then %q", step, c.resp.Value, r.Value)
		}
		for _, n := range w.nodes[1:] {
			n.table.Close()
		}
	}
}

// A row cached in an earlier term, or before a split, is not served.
func TestRowOfAnotherTermOrGenerationIsNotServed(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, func(c *Config) { c.RowCacheBytes = 1 << 20 })
	w.lease = trueLease
	l := w.leader(2)
	l.put("k", "mine")
	l.put("z", "right")
	l.warm("k")
	next := w.nodes[l.id%3+1]
	w.transfer(2, next.id)
	next.put("k", "theirs")
	w.tick(3)
	w.transfer(2, l.id)
	if r := l.read("k", 0); string(r.Value) != "theirs" {
		t.Fatalf("after re-election, read %+v", r)
	}
	l.warm("k")
	l.warm("z")
	w.split(2, "m")
	stale := l.table.RowCache().Stale
	if r := l.read("k", 0); string(r.Value) != "theirs" || l.table.RowCache().Stale == stale {
		t.Fatalf("after a split, got %+v and the cached row was not counted as stale", r)
	}
	w.leader(101)
	if r := l.do(&kv.Request{Verb: kv.VerbGet, Key: key("z")}); string(r.Value) != "right" &&
		r.Code != kv.CodeNotLeader {
		t.Fatalf("read of the right half returned %+v", r)
	}
	for _, n := range w.nodes[1:] {
		n.table.Close()
	}
	w.check()
}

// An atomic batch becomes visible in all keys at once: a reader that has seen it in one key must
// not get an older cached row for another.
func TestTheCacheDoesNotTearAnAtomicBatch(t *testing.T) {
	t.Parallel()
	n := newBusyNode(t, 64<<20, 16<<20)
	defer n.stop()
	const keys = 1000
	rounds := 200
	if testing.Short() {
		rounds = 20
	}
	name := func(i int) []byte { return key(fmt.Sprintf("k%04d", i)) }
	get := func(i int) string {
		return string(n.do(&kv.Request{Verb: kv.VerbGet, Key: name(i)}).Value)
	}
	var over atomic.Bool
	var wg sync.WaitGroup
	wg.Go(func() {
		defer over.Store(true)
		for round := 0; round < rounds && !t.Failed(); round++ {
			req := &kv.Request{Verb: kv.VerbAtomic}
			for i := range keys {
				req.Ops = append(req.Ops, kv.Op{Key: name(i), Value: fmt.Appendf(nil, "%06d", round)})
			}
			wantCode(t, n.do(req), kv.CodeOK)
			for range 10 { // give the last row time to be cached
				get(keys - 1)
			}
		}
	})
	for !over.Load() {
		if a, b := get(0), get(keys-1); a > b {
			t.Errorf("the batch was seen as %s and then as %s", a, b)
			break
		}
	}
	wg.Wait()
}

// A cached row becomes stale with a write even if gets bypass the cache at that time.
func TestRowThatIsWrittenWhileTheCacheIsBypassedIsNotServed(t *testing.T) {
	t.Parallel()
	_, n := rowsWorld(t)
	for _, k := range []string{"k", "l", "m"} {
		n.put(k, strings.Repeat("1", 3000)) // enough for the cache to count as partly full
		n.warm(k)
	}
	for i := 0; n.table.RowCache().Bypassed == 0; i++ {
		if n.read(fmt.Sprint("absent", i), 0); i > 10_000 {
			t.Fatal("gets still use a cache that never hits")
		}
	}
	n.put("k", "2")
	for i, before := 0, n.table.RowCache().Hits; n.table.RowCache().Hits == before; i++ {
		if i > 1_000_000 {
			t.Fatal("the row is never served from the cache again")
		}
		if r := n.read("k", 0); string(r.Value) != "2" {
			t.Fatalf("got %.10q", r.Value)
		}
		n.table.WaitRowCache()
	}
}

package ranges

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

const (
	millisecond = hlc.Timestamp(1 << hlc.LogicalBits)
	// perWindow is the number of writes in a generation, at one write per millisecond.
	perWindow = 1000
)

// newRecent returns the started cache of a node's only range.
func newRecent(lowWater hlc.Timestamp, applied ids.Index) *recentWrites {
	m := &recentWrites{nodeBytes: new(atomic.Int64)}
	m.start(lowWater, applied)
	return m
}

// remember records and applies a write of a key.
func remember(m *recentWrites, k string, ts hlc.Timestamp) {
	id := writeID{client: 1, sequence: uint64(ts)}
	now := mvcc.Newest{Found: true, Timestamp: ts}
	m.applied(m.record(k, now, id, &writeResult{at: ts}), 1)
}

// filterReplica is shared because a Table is large. The writes only read its verbs.
var filterReplica = &Replica{table: &Table{verbs: newVerbs()}}

func filterPut(k string, floor hlc.Timestamp) *write {
	return newWrite(filterReplica, &kv.Request{
		Verb: kv.VerbPut, Key: []byte(k), Identity: kv.Identity{Client: 1, Floor: floor},
	}, nil)
}

func TestWriteToRecentKeyNeedsNoDiskRead(t *testing.T) {
	t.Parallel()
	m := newRecent(100, 10)
	if m.filter.mayHold(filterPut("a", 100)) {
		t.Fatal("found a key that was never written")
	}
	remember(m, "a", 101)
	if !m.filter.mayHold(filterPut("a", 100)) {
		t.Fatal("did not find the last key written")
	}
	if m.filter.mayHold(filterPut("b", 100)) {
		t.Fatal("found a different key")
	}
	if m.filter.mayHold(filterPut("a", 99)) {
		t.Fatal("skips the disk for a write ID that may predate the term")
	}
	compare := newWrite(&Replica{table: &Table{verbs: newVerbs()}}, &kv.Request{
		Verb: kv.VerbCompareAndSwap, Key: []byte("a"), Expect: kv.ExpectExists,
		Identity: kv.Identity{Client: 1, Floor: 100},
	}, nil)
	if m.filter.mayHold(compare) {
		t.Fatal("skips the disk although a comparison needs the value")
	}
	m.forget(200, 20)
	if m.filter.mayHold(filterPut("a", 200)) {
		t.Fatal("found an evicted key")
	}
}

// A key that mayHold reports must nearly always be in memory, or the Raft worker would read from
// disk. Conversely, a key in memory should nearly always be reported, or the caller would read from
// disk.
func TestTheFilterFollowsTheGenerations(t *testing.T) {
	t.Parallel()
	m := newRecent(100, 10)
	ts := hlc.Timestamp(100)
	wrong, missed, total := 0, 0, 0
	for i := range 6 * perWindow {
		ts += millisecond
		remember(m, fmt.Sprint("k", i), ts)
		if i%97 != 0 {
			continue
		}
		for j := max(0, i-3*perWindow); j <= i; j += 13 {
			k := fmt.Sprint("k", j)
			known, there := m.filter.mayHold(filterPut(k, ts)), m.key(k) != nil
			total++
			switch {
			case known && !there:
				wrong++
			case there && !known:
				missed++
			}
		}
	}
	if wrong > 0 || missed > total/4 {
		t.Fatalf("of %d lookups, %d were false positives and %d false negatives",
			total, wrong, missed)
	}
}

// twin is an unbounded reference model of recentWrites.
type twin struct {
	newest  map[string]mvcc.Newest
	applied map[string]mvcc.Newest // what a read of the disk returns
}

// reject rolls back a write that was evaluated but never reached the disk.
func (tw *twin) reject(k string, now mvcc.Newest) {
	if tw.newest[k] == now {
		tw.newest[k] = tw.applied[k]
	}
}

// The test drives recentWrites with writes that apply late or fail, and checks its answers against
// the model at each step.
func TestRecentWritesMatchesModel(t *testing.T) {
	t.Parallel()
	for seed := range seedCount(8) {
		recentAgainstTwin(t, seed)
	}
}

func recentAgainstTwin(t *testing.T, seed uint64) {
	rng := rand.New(rand.NewPCG(seed, 1))
	m := newRecent(100, 10)
	tw := twin{newest: map[string]mvcc.Newest{}, applied: map[string]mvcc.Newest{}}
	type flight struct {
		u              undo
		newest, before mvcc.Newest
	}
	var flights []flight
	ts, index := hlc.Timestamp(100), ids.Index(10)
	type look struct {
		at   ids.Index
		disk map[string]mvcc.Newest
	}
	var looks []look
	for step := range 6000 {
		k := fmt.Sprintf("k%d", rng.IntN(perWindow*2))
		switch n := rng.IntN(10); {
		case n < 6: // write
			ts += millisecond
			now := mvcc.Newest{Found: true, Timestamp: ts}
			id := writeID{client: 1, sequence: uint64(ts)}
			u := m.record(k, now, id, &writeResult{at: ts, flight: &pendingWrite{}})
			flights = append(flights, flight{u, now, tw.newest[k]})
			tw.newest[k] = now
		case n < 9 && len(flights) > 0: // apply the oldest
			f := flights[0]
			flights = flights[1:]
			index++
			m.applied(f.u, index)
			tw.applied[f.u.key] = f.newest
		case len(flights) > 0 && rng.IntN(40) == 0: // the oldest is rejected
			f := flights[0]
			flights = flights[1:]
			index++
			m.applied(f.u, index)
			m.forgetResults([]undo{f.u})
			m.invalidate(ts, index)
			tw.reject(f.u.key, f.newest)
			for i := range flights {
				if flights[i].before == f.newest {
					flights[i].before = f.before
				}
			}
		case rng.IntN(100) == 0: // garbage collection, or a pause
			m.forget(ts, index)
		case len(flights) > 0 && rng.IntN(3) == 0: // the last one fails
			f := flights[len(flights)-1]
			flights = flights[:len(flights)-1]
			m.rollBack(f.u)
			tw.newest[f.u.key] = f.before
			if m.result(f.u.id) != nil {
				t.Fatalf("seed %d step %d: found the write ID of a failed write", seed, step)
			}
		}
		if rng.IntN(50) == 0 {
			looks = append(looks, look{index, maps.Clone(tw.applied)})
			looks = looks[max(0, len(looks)-3):]
		}
		for _, l := range looks {
			if !m.trusts(l.at) {
				continue
			}
			got, known := m.newest(k)
			if !known {
				got = l.disk[k]
			}
			if got.Timestamp != tw.newest[k].Timestamp {
				t.Fatalf("seed %d step %d: %s is %+v, not %+v",
					seed, step, k, got, tw.newest[k])
			}
		}
		if n := m.size(); n > 2*(perWindow+len(flights)+1) {
			t.Fatalf("seed %d: %d keys in memory, %d writes in flight", seed, n, len(flights))
		}
	}
	for _, f := range flights {
		if m.key(f.u.key) == nil || m.result(f.u.id) == nil {
			t.Fatalf("seed %d: a write in flight was evicted", seed)
		}
	}
	if m.clear(); m.nodeBytes.Load() != 0 {
		t.Errorf("seed %d: an empty cache is charged %d bytes", seed, m.nodeBytes.Load())
	}
}

// size returns the number of keys in memory.
func (m *recentWrites) size() (n int) {
	for _, g := range []*generation{m.young, m.old} {
		if g != nil {
			n += len(g.keys)
		}
	}
	return n
}

// The cost of recording a write does not depend on the number of writes in flight. The test counts
// allocations, since any copying would allocate.
func TestMemoryOfAWriteCostsTheSameHoweverManyAreInFlight(t *testing.T) {
	cost := func(inFlight int) float64 {
		m := newRecent(1, 1)
		var flights []undo
		ts := hlc.Timestamp(1)
		step := func() {
			ts += millisecond
			rec := &writeResult{at: ts, flight: &pendingWrite{}}
			flights = append(flights, m.record(fmt.Sprint(ts), mvcc.Newest{Found: true, Timestamp: ts},
				writeID{1, uint64(ts), 0}, rec))
			if len(flights) > inFlight {
				m.applied(flights[0], ids.Index(ts))
				flights = flights[1:]
			}
			if n := m.size(); n > 4*(perWindow+inFlight) {
				t.Fatalf("%d keys in memory with %d writes in flight", n, inFlight)
			}
		}
		for range 2*inFlight + 2*perWindow {
			step()
		}
		const writes = 1 << 14
		return testing.AllocsPerRun(1, func() {
			for range writes {
				step()
			}
		}) / writes
	}
	few, many := cost(64), cost(1<<14)
	if many > 2*few {
		t.Errorf("%.1f allocations for a write with 64 in flight, %.1f with 16,384", few, many)
	}
}

// A write ID that is not in memory is at or below memFloor.
func TestEvictedWriteIDsAreBelowTheFloor(t *testing.T) {
	t.Parallel()
	m := newRecent(5*millisecond, 0)
	for ts := 6 * millisecond; ts < 5*perWindow*millisecond; ts += millisecond {
		u := m.record(fmt.Sprint(ts%77), mvcc.Newest{Found: true, Timestamp: ts},
			writeID{1, uint64(ts), 0}, &writeResult{at: ts, flight: &pendingWrite{}})
		m.applied(u, ids.Index(ts))
		for _, old := range []hlc.Timestamp{ts / 2, ts / 3, ts - 1} {
			old -= old % millisecond
			if old > m.memFloor && m.result(writeID{1, uint64(old), 0}) == nil {
				t.Fatalf("write ID of %d was evicted, floor is %d", old, m.memFloor)
			}
		}
	}
	if m.memFloor < perWindow*millisecond || m.floorIndex == 0 {
		t.Fatalf("nothing was evicted: floors %d, %d", m.memFloor, m.floorIndex)
	}
}

// The floor follows the current time by one to two windows, whatever the write rate.
func TestRecentWritesAreKeptForTheWindow(t *testing.T) {
	t.Parallel()
	window := recentWindow.Milliseconds()
	for _, perSecond := range []hlc.Timestamp{10, 10_000} {
		m, ts := newRecent(0, 0), hlc.Timestamp(0)
		for i := range 5 * perSecond {
			ts += 1000 * millisecond / perSecond
			remember(m, fmt.Sprint(i), ts)
			if age := ts.Wall() - m.memFloor.Wall(); m.memFloor != 0 && age < window || age > 2*window {
				t.Fatalf("at %d writes a second, the floor is %d ms old", perSecond, age)
			}
		}
	}
}

// A burst within one window cannot exceed the limits, neither in one range nor in many. The test
// measures the heap, so it also checks the size estimates and must not run in parallel.
func TestRecentWritesAreBoundedInBytes(t *testing.T) {
	heap := func() int64 {
		var s runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&s)
		return int64(s.HeapAlloc)
	}
	for _, c := range []struct{ ranges, writes, keyBytes, limit int }{
		{ranges: 1, writes: 60_000, keyBytes: 20, limit: 2 * maxGenerationBytes},
		{ranges: 1000, writes: 20_000, keyBytes: 8 << 10, limit: maxRecentBytes},
	} {
		before, node := heap(), new(atomic.Int64)
		all := make([]recentWrites, c.ranges)
		for i := range all {
			all[i].nodeBytes = node
			all[i].start(0, 0)
		}
		padding := strings.Repeat("k", c.keyBytes-8)
		for i := range c.writes {
			remember(&all[i%c.ranges], fmt.Sprintf("%s%08d", padding, i), hlc.Timestamp(i+1))
		}
		if used := heap() - before; used > int64(c.limit+c.limit/4) {
			t.Errorf("%d ranges use %d bytes, the limit is %d", c.ranges, used, c.limit)
		}
		for i := range all {
			all[i].forget(hlc.Timestamp(c.writes), 1)
		}
		if node.Load() != 0 {
			t.Errorf("%d idle ranges are charged %d bytes", c.ranges, node.Load())
		}
	}
}

package store

import (
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/cespare/xxhash/v2"
	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store/keys"
)

// journalScenario drives a store the way groups do, and records its contents after every commit.
type journalScenario struct {
	t      *testing.T
	r      *rand.Rand
	s      *Store
	groups map[ids.RangeID]*scenarioGroup
	states []string     // after each commit; the first is that of the empty store
	synced atomic.Int64 // index of the last durable state
	refuse bool         // makes table ingestion fail
}

type scenarioGroup struct {
	log                   *GroupLog
	term, commit, applied uint64
}

const scenarioRanges = 3

// dump returns a store's contents: all engine keys except the node-local ones, and all logs.
func dump(t tester, s *Store) string {
	var out strings.Builder
	out.WriteString(content(t, s))
	for r := ids.RangeID(1); r <= scenarioRanges; r++ {
		g, err := s.Log().Group(r)
		must(t, err)
		first, _ := g.FirstIndex()
		last, _ := g.LastIndex()
		fmt.Fprintf(&out, "log of %v from %d to %d\n", r, first, last)
		entries, err := g.Entries(first, last+1, math.MaxUint64)
		must(t, err)
		for _, e := range entries {
			fmt.Fprintf(&out, "%d %d %.20x %d %x\n", e.GetIndex(), e.GetTerm(), e.GetData(),
				len(e.GetData()), xxhash.Sum64(e.GetData()))
		}
	}
	return out.String()
}

// checkUses compares each segment's recorded usage with the entries that the logs have in it.
func (j *journalScenario) checkUses() {
	want := map[uint32]segmentUse{}
	for _, x := range j.s.logs.indexes {
		for _, p := range x.locs {
			u := want[p.Segment]
			u.entries, u.bytes = u.entries+1, u.bytes+int64(p.size)
			want[p.Segment] = u
		}
	}
	for n, u := range j.s.journal.uses {
		if w := want[n]; u.entries != w.entries || u.bytes != w.bytes {
			j.t.Fatalf("segment %d has %d entries with %d bytes, but its usage records %d with %d", n, w.entries,
				w.bytes, u.entries, u.bytes)
		}
		delete(want, n)
	}
	if len(want) > 0 {
		j.t.Fatalf("segments without recorded usage: %v", want)
	}
}

func (j *journalScenario) commit(b *Batch) {
	if b.Empty() {
		return
	}
	if j.r.IntN(3) > 0 {
		must(j.t, j.s.CommitNoSync(b))
		j.states = append(j.states, dump(j.t, j.s))
		return
	}
	p, err := j.s.CommitSync(b)
	must(j.t, err)
	j.states = append(j.states, dump(j.t, j.s))
	must(j.t, p.Wait())
	j.synced.Store(int64(len(j.states) - 1))
}

// payload returns an entry's data: a header of random length, followed by an engine batch.
func (j *journalScenario) payload(r ids.RangeID) []byte {
	var b pebble.Batch
	key := versionKey(fmt.Sprintf("\x20%d-%d", r, j.r.IntN(20)), uint64(j.r.IntN(1000)+1))
	must(j.t, b.Set(key, []byte(strings.Repeat("x", j.r.IntN(3000))), nil))
	head := make([]byte, 1+j.r.IntN(30))
	head[0] = byte(len(head))
	return append(head, b.Repr()...)
}

// install replaces a replica by a snapshot, in memory or as tables.
func (j *journalScenario) install(r ids.RangeID, b *Batch) {
	g := j.groups[r]
	j.s.o.SnapshotInMemoryBytes = []int64{-1, 1 << 30}[j.r.IntN(2)]
	at := g.commit + 1 + j.r.Uint64N(20)
	start, end := fmt.Sprintf("\x20%d", r), fmt.Sprintf("\x20%d\xff", r)
	in, err := j.s.ReceiveSnapshot(&metapb.SnapshotHeader{
		RangeId: uint64(r), Descriptor_: descriptor(r, start, end),
		Applied: &metapb.AppliedState{Index: at, Term: g.term},
	})
	must(j.t, err)
	var w chunkWriter
	w.add(versionKey(start+"-s", at), []byte("from a snapshot"))
	must(j.t, in.Add(w.take()))
	must(j.t, in.Finish())
	hard := hardStateProto(g.term, 0, at)
	j.refuse = j.r.IntN(3) == 0
	err = in.Install(hard, 1, []byte(start), []byte(end))
	failed := j.refuse && in.spill
	if j.refuse = false; failed && err != nil {
		return
	}
	must(j.t, err)
	must(j.t, g.log.Reset(b, ids.Index(at), ids.Term(g.term), hard))
	g.commit, g.applied = at, at
	// The batch is a no-op, because its contents are already durable.
	j.states = append(j.states, dump(j.t, j.s))
	j.synced.Store(int64(len(j.states) - 1))
}

func (j *journalScenario) step() {
	r := ids.RangeID(1 + j.r.IntN(scenarioRanges))
	g := j.groups[r]
	b := j.s.NewBatch()
	defer b.Close()
	last, _ := g.log.LastIndex()
	first, _ := g.log.FirstIndex()
	switch k := j.r.IntN(20); {
	case k < 8: // new entries, which may replace uncommitted ones
		at := last + 1
		if last > g.commit && j.r.IntN(4) == 0 {
			at = g.commit + 1 + j.r.Uint64N(last-g.commit)
			g.term++
		}
		es := entries(at, at+j.r.Uint64N(4), g.term)
		for _, e := range es {
			e.Data = j.payload(r)
		}
		must(j.t, g.log.Append(b, es))
		if j.r.IntN(4) == 0 { // two messages may replace entries in one batch
			g.term++
			es = entries(es[len(es)-1].GetIndex(), es[len(es)-1].GetIndex()+1, g.term)
			for _, e := range es {
				e.Data = j.payload(r)
			}
			must(j.t, g.log.Append(b, es))
		}
		must(j.t, g.log.SetHardState(b, hardStateProto(g.term, 0, g.commit)))
	case k < 13: // apply what is committed
		g.commit = last
		to := min(last, g.applied+1+j.r.Uint64N(5))
		if to <= g.applied {
			return
		}
		es, err := g.log.Entries(g.applied+1, to+1, math.MaxUint64)
		must(j.t, err)
		b.ReadFrom(g.log)
		for _, e := range es {
			data := e.GetData()
			must(j.t, b.ApplyEntry(e, data[data[0]:]))
		}
		g.applied = to
		must(j.t, j.s.State().PutApplied(b, r, &metapb.AppliedState{Index: to, Term: g.term}))
	case k < 16:
		if g.applied >= first {
			must(j.t, g.log.Truncate(b, ids.Index(first+j.r.Uint64N(g.applied-first+1))))
		}
	case k < 17: // replace the replica with a new one
		start := fmt.Appendf(nil, "\x20%d", r)
		must(j.t, j.s.State().DestroyReplica(b, r, start, append(start, 0xff)))
		j.commit(b)
		j.groups[r] = &scenarioGroup{log: mustGroup(j.t, j.s, r), term: 1}
		return
	case k < 18:
		if j.r.IntN(2) == 0 {
			j.install(r, b)
			break
		}
		must(j.t, j.s.Flush())
		return
	case k < 19:
		must(j.t, j.s.DeleteObsoleteSegments())
		return
	default:
		if j.s.HasOldEntries() {
			_, err := g.log.RewriteOld(b)
			must(j.t, err)
		}
	}
	j.commit(b)
}

// resume reloads the state of the store's groups.
func (j *journalScenario) resume() {
	j.groups = map[ids.RangeID]*scenarioGroup{}
	for r := ids.RangeID(1); r <= scenarioRanges; r++ {
		var applied metapb.AppliedState
		v, err := j.s.get(keys.Range(r, keys.RangeApplied))
		must(j.t, err)
		must(j.t, proto.Unmarshal(v, &applied))
		log := mustGroup(j.t, j.s, r)
		j.groups[r] = &scenarioGroup{
			log: log, term: max(1, log.hs.term), commit: log.hs.commit, applied: applied.GetIndex(),
		}
	}
	j.states = []string{dump(j.t, j.s)}
	j.synced.Store(0)
}

// powerCut is a disk image after a power cut, with the index of the last state that must survive.
type powerCut struct {
	disk   *vfs.MemFS
	synced int
}

// live runs a store and captures power-cut images at many of its writes.
func (j *journalScenario) live(disk *vfs.MemFS, seed uint64) (cuts []powerCut) {
	mem := &concurrentCrashFS{MemFS: disk}
	var mu sync.Mutex
	begun := false
	keep := rand.New(rand.NewPCG(seed, 6))
	o := testOptions(errorfs.Wrap(mem, errorfs.InjectorFunc(func(op errorfs.Op) error {
		mu.Lock()
		defer mu.Unlock()
		if begun && op.Kind.ReadOrWrite() == errorfs.OpIsWrite && keep.IntN(3) == 0 {
			synced := j.synced.Load()
			cuts = append(cuts, powerCut{mem.CrashClone(vfs.CrashCloneCfg{
				UnsyncedDataPercent: 50, RNG: keep,
			}), int(synced)})
		}
		if op.Kind == errorfs.OpLink && j.refuse {
			return os.ErrPermission
		}
		return nil
	})))
	o.Simulated = true
	j.s = mustOpen(j.t, o)
	j.resume()
	mu.Lock()
	begun = true
	mu.Unlock()
	for range 200 {
		j.step()
		j.checkUses()
	}
	must(j.t, j.s.Close())
	return cuts
}

// After a power cut at any write, the store holds the state of some commit, no earlier than the
// last synced one. The same holds across further restarts.
func TestPowerCutAtAnyWriteLeavesACommittedState(t *testing.T) {
	t.Parallel()
	seeds := uint64(8)
	if testing.Short() {
		seeds = 2
	}
	for seed := range seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			j := &journalScenario{t: t, r: rand.New(rand.NewPCG(seed, 5))}
			disk := vfs.NewCrashableMem()
			for incarnation := range uint64(3) {
				cuts := j.live(disk, 10*seed+incarnation)
				where := map[string]int{}
				for i, state := range j.states {
					where[state] = i
				}
				disk = cuts[j.r.IntN(len(cuts))].disk.CrashClone(vfs.CrashCloneCfg{})
				for i, c := range cuts {
					o := testOptions(c.disk)
					o.Simulated = true
					s := mustOpen(t, o)
					if at, known := where[dump(t, s)]; !known || at < c.synced {
						t.Fatalf("incarnation %d, cut %d of %d leaves state %d (known: %v), but %d was synced",
							incarnation, i, len(cuts), at, known, c.synced)
					}
					must(t, s.Close())
				}
				t.Logf("incarnation %d: %d cuts, %d states", incarnation, len(cuts), len(j.states))
			}
		})
	}
}

// concurrentGroup is one of several groups that write concurrently. Its state is one key, which
// holds its last applied index.
type concurrentGroup struct {
	t      *testing.T
	r      *rand.Rand
	s      *Store
	id     ids.RangeID
	log    *GroupLog
	synced atomic.Uint64 // last index that is durable
}

func sharedKey(r ids.RangeID) []byte { return versionKey(fmt.Sprintf("\x20%d-x", r), 0) }

func (g *concurrentGroup) commit(b *Batch, last uint64) {
	p, err := g.s.CommitSync(b)
	must(g.t, err)
	must(g.t, p.Wait())
	g.synced.Store(last)
}

// write appends entries, applies them, and truncates the log.
func (g *concurrentGroup) write() {
	b := g.s.NewBatch()
	defer b.Close()
	last, _ := g.log.LastIndex()
	es := entries(last+1, last+1+g.r.Uint64N(5), 3)
	for _, e := range es {
		var p pebble.Batch
		v := fmt.Sprintf("%d %s", e.GetIndex(), strings.Repeat("v", g.r.IntN(3000)))
		must(g.t, p.Set(sharedKey(g.id), []byte(v), nil))
		e.Data = p.Repr()
	}
	last = es[len(es)-1].GetIndex()
	must(g.t, g.log.Append(b, es))
	if g.r.IntN(2) == 0 {
		must(g.t, g.log.SetHardState(b, hardStateProto(3, 0, last)))
	}
	if g.r.IntN(3) == 0 {
		g.commit(b, last)
	} else {
		must(g.t, g.s.CommitNoSync(b))
	}
	b.Reset()
	b.ReadFrom(g.log)
	for _, e := range es {
		must(g.t, b.ApplyEntry(e, e.GetData()))
	}
	must(g.t, g.s.State().PutApplied(b, g.id, &metapb.AppliedState{Index: last, Term: 3}))
	if first, _ := g.log.FirstIndex(); last-first > 30 {
		must(g.t, g.log.Truncate(b, ids.Index(last-10)))
	}
	must(g.t, g.s.CommitNoSync(b))
}

func (g *concurrentGroup) rewrite() {
	b := g.s.NewBatch()
	defer b.Close()
	_, err := g.log.RewriteOld(b)
	must(g.t, err)
	must(g.t, g.s.CommitNoSync(b))
}

func (g *concurrentGroup) install() {
	last, _ := g.log.LastIndex()
	at := last + 5
	d := descriptor(g.id, fmt.Sprintf("\x20%d", g.id), fmt.Sprintf("\x20%d", g.id+1))
	in, err := g.s.ReceiveSnapshot(&metapb.SnapshotHeader{
		RangeId: uint64(g.id), Descriptor_: d, Applied: &metapb.AppliedState{Index: at, Term: 3},
	})
	must(g.t, err)
	var w chunkWriter
	w.add(sharedKey(g.id), fmt.Appendf(nil, "%d %s", at, strings.Repeat("s", g.r.IntN(2)*9000)))
	must(g.t, in.Add(w.take()))
	must(g.t, in.Finish())
	must(g.t, in.Install(hardStateProto(3, 0, at), 1, d.GetStart(), d.GetEnd()))
	must(g.t, g.log.Reset(nil, ids.Index(at), 3, hardStateProto(3, 0, at)))
	g.synced.Store(at)
}

// wantIntact checks a log and its state after a crash.
func wantIntact(t *testing.T, s *Store, r ids.RangeID, synced uint64) {
	t.Helper()
	g, err := s.Log().Group(r)
	must(t, err)
	first, _ := g.FirstIndex()
	last, _ := g.LastIndex()
	es, err := g.Entries(first, last+1, math.MaxUint64)
	must(t, err)
	if last < synced || uint64(len(es)) != last+1-first {
		t.Errorf("%v has %d entries from %d to %d, %d was synced", r, len(es), first, last, synced)
	}
	it, err := s.iterator(keys.OwnSpan(r))
	must(t, err)
	v, err := seekExact(it, keys.Range(r, keys.RangeApplied))
	must(t, err)
	rs := &ReplicaState{}
	must(t, rs.takeApplied(v))
	must(t, it.Close())
	value, err := s.get(sharedKey(r))
	must(t, err)
	applied := rs.Applied.GetIndex()
	if got, _, _ := strings.Cut(string(value), " "); applied > 0 && got != fmt.Sprint(applied) {
		t.Errorf("%v has applied %d, and its state is %q", r, applied, got)
	}
}

// Groups on many goroutines, flushes, ingests and the deletion of segments share one journal.
func TestPowerCutDuringConcurrentWritesLeavesEveryGroupIntact(t *testing.T) {
	t.Parallel()
	const groups, steps = 6, 400
	mem := &concurrentCrashFS{MemFS: vfs.NewCrashableMem()}
	o := testOptions(mem)
	o.SnapshotInMemoryBytes, o.EntryCacheBytes = 1000, 100<<10
	s := mustOpen(t, o)
	var all []*concurrentGroup
	var wg sync.WaitGroup
	for i := range groups {
		r := ids.RangeID(i + 1)
		g := &concurrentGroup{
			t: t, r: rand.New(rand.NewPCG(uint64(i), 8)), s: s, id: r, log: mustGroup(t, s, r),
		}
		s.with(t, true, func(b *Batch) {
			must(t, g.log.SetHardState(b, hardStateProto(3, 0, 0)))
		})
		all = append(all, g)
	}
	for _, g := range all {
		wg.Go(func() {
			for range steps {
				switch k := g.r.IntN(60); {
				case k == 0:
					g.install()
				case k < 4 && s.HasOldEntries():
					g.rewrite()
				default:
					g.write()
				}
			}
		})
	}
	done := make(chan struct{})
	go func() { wg.Wait(); close(done) }()
	s.journal.setMinRewriteBytes(1)
	for i, running := 0, true; running; i++ {
		select {
		case <-done:
			running = false
		default:
		}
		must(t, s.Flush())
		must(t, s.journal.log.Load().Rotate())
		must(t, s.DeleteObsoleteSegments())
		if i%10 != 0 && running {
			continue
		}
		var synced []uint64
		for _, g := range all {
			synced = append(synced, g.synced.Load())
		}
		crashed := o
		crashed.FS = mem.CrashClone(vfs.CrashCloneCfg{})
		after := mustOpen(t, crashed)
		for i, g := range all {
			wantIntact(t, after, g.id, synced[i])
		}
		must(t, after.Close())
		if t.Failed() {
			<-done
		}
	}
	must(t, s.Close())
}

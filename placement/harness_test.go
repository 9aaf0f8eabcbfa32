package placement

import (
	"bytes"
	"flag"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"sort"
	"testing"

	"github.com/tidwall/btree"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

var long = flag.Bool("placement.long", false, "run randomized tests with all their seeds")

// seeds returns how many seeds a randomized test runs: all with -placement.long, otherwise few.
func seeds(few, all uint64) uint64 {
	if *long {
		return all
	}
	return few
}

// memKV is a linearizable stand-in for range 1, with injectable delays and failures.
type memKV struct {
	rows     map[string]meta.KeyValue
	clock    hlc.Timestamp
	later    []func() // delayed replies
	delayed  bool
	failing  func() bool // reports whether an operation should fail
	conflict func(key []byte)
	writes   int
}

func newMemKV() *memKV { return &memKV{rows: make(map[string]meta.KeyValue)} }

var errKV = fmt.Errorf("range 1 is unavailable")

func (m *memKV) answer(f func()) {
	if m.delayed {
		m.later = append(m.later, f)
		return
	}
	f()
}

// deliver delivers the delayed replies, optionally shuffled.
func (m *memKV) deliver(shuffle *rand.Rand) {
	batch := m.later
	m.later = nil
	if shuffle != nil {
		shuffle.Shuffle(len(batch), func(i, j int) { batch[i], batch[j] = batch[j], batch[i] })
	}
	for _, f := range batch {
		f()
	}
}

func (m *memKV) fails() bool { return m.failing != nil && m.failing() }

func (m *memKV) Get(key []byte, done func([]byte, hlc.Timestamp, error)) {
	row, failed := m.rows[string(key)], m.fails()
	m.answer(func() {
		if failed {
			done(nil, 0, errKV)
			return
		}
		done(bytes.Clone(row.Value), row.Version, nil)
	})
}

func (m *memKV) Scan(start, end []byte, limit int, done func([]meta.KeyValue, error)) {
	var rows []meta.KeyValue
	for k, row := range m.rows {
		if k >= string(start) && k < string(end) {
			rows = append(rows, row)
		}
	}
	slices.SortFunc(rows, func(a, b meta.KeyValue) int { return bytes.Compare(a.Key, b.Key) })
	rows, failed := rows[:min(limit, len(rows))], m.fails()
	m.answer(func() {
		if failed {
			done(nil, errKV)
			return
		}
		done(rows, nil)
	})
}

func (m *memKV) CompareAndSwap(key, value []byte, expect hlc.Timestamp,
	done func(bool, error)) {
	if m.conflict != nil {
		m.conflict(key)
	}
	before, after := m.fails(), m.fails()
	swapped := !before && m.rows[string(key)].Version == expect
	if swapped {
		m.clock++
		m.writes++
		m.rows[string(key)] = meta.KeyValue{Key: bytes.Clone(key), Value: bytes.Clone(value),
			Version: m.clock}
	}
	m.answer(func() {
		if before || after {
			done(false, errKV)
			return
		}
		done(swapped, nil)
	})
}

// verify recomputes the cluster's incremental counters from scratch and compares them.
func verify(t testing.TB, c *cluster) {
	t.Helper()
	holds, leads := make(map[ids.NodeID]int), make(map[ids.NodeID]int)
	var tolerates [maxTolerates + 1]int
	var leaderless []ids.RangeID
	var missing int64
	under, changing, halted, seams := 0, 0, 0, 0
	for c.resolvedAt != c.topology || c.sweep.running || c.sweep.behind() {
		c.sweepSome() // pending reviews are not an error
	}
	last := ""
	c.dir.byStart.Scan(func(at string, r *rangeState) bool {
		if at < last {
			t.Fatalf("%v overlaps its left neighbor", r.id())
		}
		if at == last && seams+1 > 0 && last != "" {
			seams++
		}
		last = string(r.desc.GetEnd())
		if r.rule.Rule != c.ruleSet.Of(r.desc.GetStart()) {
			t.Fatalf("%v: under rule %s", r.id(), r.rule.Name)
		}
		if c.dir.byID[r.id()] != r {
			t.Fatalf("%v is indexed by key but not by ID", r.id())
		}
		for _, p := range r.desc.GetReplicas() {
			holds[ids.NodeID(p.GetNodeId())]++
			if !c.nodes[ids.NodeID(p.GetNodeId())].holds.Contains(r.id()) {
				t.Fatalf("n%d does not hold %v", p.GetNodeId(), r.id())
			}
		}
		if r.leader != 0 && !r.dormant {
			leads[r.leader]++
		}
		h := c.assess(r)
		if h != r.set.health {
			t.Fatalf("%v: health %+v, should be %+v", r.id(), r.set.health, h)
		}
		if h.leaderless {
			leaderless = append(leaderless, r.id())
		}
		under, missing = under+boolToInt(h.under), missing+h.missing*r.load.bytes
		changing, halted = changing+boolToInt(h.changing), halted+boolToInt(h.halted)
		tolerates[h.tolerates]++
		return true
	})
	if seams != c.dir.adjacent || len(c.dir.byID) != c.dir.byStart.Len() {
		t.Fatalf("%d adjacent pairs, want %d; %d ranges by ID, %d by key", c.dir.adjacent, seams,
			len(c.dir.byID), c.dir.byStart.Len())
	}
	got := fmt.Sprint(c.tolerates, c.under, c.missing, c.changing.Len(), c.halted.Len())
	if want := fmt.Sprint(tolerates, under, missing, changing, halted); got != want {
		t.Fatalf("tolerates, under, missing, changing and halted are %s, want %s", got, want)
	}
	verifyLeaderless(t, c, leaderless)
	verifyDormant(t, c)
	if !reflect.DeepEqual(c.noAnomalies, &anomalies{}) {
		t.Fatalf("the shared empty anomalies were modified: %+v", c.noAnomalies)
	}
	verifySets(t, c)
	verifyQueues(t, c)
	verifyOperators(t, c)
	for id, n := range c.nodes {
		if n.holds.Len() != holds[id] || n.leads.Len() != leads[id] {
			t.Fatalf("%v holds %d leads %d, should be %d and %d", id, n.holds.Len(), n.leads.Len(),
				holds[id], leads[id])
		}
	}
}

// verifyLeaderless checks the leaderless ranges. Those that are named are the lowest, but a dormant
// replica set offers its longest waiting ranges instead.
func verifyLeaderless(t testing.TB, c *cluster, want []ids.RangeID) {
	t.Helper()
	slices.Sort(want)
	count, named := c.leaderless()
	ok := slices.Equal(named, want[:min(len(want), maxNamed)])
	if c.stranded > 0 {
		ok = len(slices.Compact(named)) == min(count, maxNamed) &&
			!slices.ContainsFunc(named, func(id ids.RangeID) bool { return !slices.Contains(want, id) })
	}
	if count != len(want) || !ok {
		t.Fatalf("%d ranges are leaderless, among them %v; want %v", count, named, want)
	}
}

// verifySets checks the replica sets and their indexes.
func verifySets(t testing.TB, c *cluster) {
	t.Helper()
	ranges, indexed, needing := 0, 0, 0
	for id, s := range c.sets.Scan {
		var bytes int64
		for m := range s.ranges.Scan {
			r := c.dir.byID[m.id]
			if r == nil || r.set != s || r.since != m.since || r.rule != s.rule ||
				string(c.setKey(nil, r)) != s.key || m.since != never && !s.needsChange() {
				t.Fatalf("%+v does not belong in set %+v", m, s)
			}
			bytes += r.load.bytes
		}
		if s.ranges.Len() == 0 || s.bytes != bytes || s.rule.sets[s.key] != s {
			t.Fatalf("set %+v has %d ranges with %d bytes", s, s.ranges.Len(), bytes)
		}
		for _, n := range s.nodes {
			if known, _ := n.sets.Get(id); known != s {
				t.Fatalf("%v lacks set %+v", n.id, s)
			}
		}
		ranges, indexed = ranges+s.ranges.Len(), indexed+len(s.nodes)
		needing += boolToInt(s.needsChange())
	}
	for _, n := range c.nodes {
		indexed -= n.sets.Len()
	}
	if ranges != len(c.dir.byID) || indexed != 0 || needing != c.repairQueue.Len() {
		t.Fatalf("sets hold %d of %d ranges; nodes list %d too many; %d need a change, %d are queued",
			ranges, len(c.dir.byID), -indexed, needing, c.repairQueue.Len())
	}
}

// queued returns the ranges of a queue that are not busy, in order.
func queued(c *cluster, queue *btree.BTreeG[repairItem]) (all []repairItem) {
	queue = queue.Copy()
	for r := c.pop(queue, needNothing); r != nil; r = c.pop(queue, needNothing) {
		all = append(all, r.repairItem())
	}
	return all
}

// verifyQueues checks the repair queue and its subsets.
func verifyQueues(t testing.TB, c *cluster) {
	t.Helper()
	var want []repairItem
	for id, r := range c.dir.byID {
		if r.set.needsChange() && !c.busy(id) {
			want = append(want, r.repairItem())
		}
	}
	sort.Slice(want, func(i, j int) bool { return repairOrder(want[i], want[j]) })
	if got := queued(c, c.repairQueue); !slices.Equal(got, want) {
		t.Fatalf("the repair queue is %v, want %v", got, want)
	}
	for _, w := range queued(c, c.checkQueue) {
		if w.need == needNothing {
			t.Fatalf("%+v is queued for a check, but needs no repair", w)
		}
	}
	for sender, queue := range c.awaitsSender.Scan {
		for _, w := range queued(c, queue) {
			if w.need == needNothing || c.dir.byID[w.id].leader != sender {
				t.Fatalf("%+v waits for %v, but needs no repair or has another leader", w, sender)
			}
		}
	}
}

// verifyOperators checks the operator indexes by range and by leader.
func verifyOperators(t testing.TB, c *cluster) {
	t.Helper()
	at := make(map[ids.NodeID]map[uint64]bool)
	holders := 0
	c.ops.Scan(func(id uint64, op *operator) bool {
		for _, r := range [...]ids.RangeID{op.rng, op.other} {
			if r == 0 {
				continue
			}
			holders++
			if c.opByRange[r] != op {
				t.Fatalf("%v is not held by %v", r, op)
			}
			if s := c.dir.byID[r]; s != nil && s.leader != 0 {
				if at[s.leader] == nil {
					at[s.leader] = make(map[uint64]bool)
				}
				at[s.leader][id] = true
			}
		}
		return true
	})
	if len(c.opByRange) != holders {
		t.Fatalf("%d ranges are held, should be %d", len(c.opByRange), holders)
	}
	for id, n := range c.nodes {
		n.ops.Scan(func(op uint64, _ *operator) bool {
			if !at[id][op] {
				t.Fatalf("operator %d is assigned to %v, which leads none of its ranges", op, id)
			}
			return true
		})
		if n.ops.Len() != len(at[id]) {
			t.Fatalf("%d operators are assigned to %v, want %d", n.ops.Len(), id, len(at[id]))
		}
	}
}

func voter(n, id uint64) *metapb.Replica { return &metapb.Replica{NodeId: n, ReplicaId: id} }

func learner(n, id uint64) *metapb.Replica {
	return &metapb.Replica{NodeId: n, ReplicaId: id, Role: roleLearner}
}

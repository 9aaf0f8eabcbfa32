package placement

import (
	"bytes"
	"flag"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"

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
	var repairQueue [needs]int
	under, leaderless, seams := 0, 0, 0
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
		if r.leader != 0 {
			leads[r.leader]++
		}
		h := c.assess(r)
		if h.counted = true; h != r.health {
			t.Fatalf("%v: health %+v, should be %+v", r.id(), r.health, h)
		}
		if h.need != needNothing {
			repairQueue[h.need]++
		}
		if h.under {
			under++
		}
		if h.leaderless {
			leaderless++
		}
		tolerates[h.tolerates]++
		return true
	})
	if seams != c.dir.adjacent || len(c.dir.byID) != c.dir.byStart.Len() {
		t.Fatalf("%d adjacent pairs, want %d; %d ranges by ID, %d by key", c.dir.adjacent, seams,
			len(c.dir.byID), c.dir.byStart.Len())
	}
	if tolerates != c.tolerates || under != c.under.Len() || leaderless != c.leaderless.Len() {
		t.Fatalf("tolerates %v %v under %d %d leaderless %d %d", c.tolerates, tolerates,
			c.under.Len(), under, c.leaderless.Len(), leaderless)
	}
	if !reflect.DeepEqual(c.noAnomalies, &anomalies{}) {
		t.Fatalf("the shared empty anomalies were modified: %+v", c.noAnomalies)
	}
	verifyLists(t, c, repairQueue)
	verifyOperators(t, c)
	for id, n := range c.nodes {
		if n.holds.Len() != holds[id] || n.leads.Len() != leads[id] {
			t.Fatalf("%v holds %d leads %d, should be %d and %d", id, n.holds.Len(), n.leads.Len(),
				holds[id], leads[id])
		}
	}
}

// verifyLists checks the repair and check queues.
func verifyLists(t testing.TB, c *cluster, repairQueue [needs]int) {
	t.Helper()
	var listed [needs]int
	c.repairQueue.Scan(func(w repairItem) bool {
		listed[w.need]++
		if r := c.dir.byID[w.id]; r == nil || r.repairItem() != w {
			t.Fatalf("queue entry %+v does not match its range", w)
		}
		return true
	})
	c.checkQueue.Scan(func(w repairItem) bool {
		if _, ok := c.repairQueue.Get(w); !ok {
			t.Fatalf("%+v is queued for a check, but needs no repair", w)
		}
		return true
	})
	for sender, queue := range c.awaitsSender.Scan {
		for w := range queue.Scan {
			if _, ok := c.repairQueue.Get(w); !ok || c.dir.byID[w.id].leader != sender {
				t.Fatalf("%+v waits for %v, but needs no repair or has another leader", w, sender)
			}
		}
	}
	if listed != repairQueue {
		t.Fatalf("queue sizes by need are %v, want %v", listed, repairQueue)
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

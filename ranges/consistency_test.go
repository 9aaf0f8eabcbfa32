package ranges

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// compared collects the consistency checks that nodes have coordinated, in order.
type compared struct{ list []Comparison }

// comparing returns a three-node cluster that checks one range per second.
func comparing(t testing.TB) (w *world, led *compared) {
	led = &compared{}
	w = threeNodes(t, func(c *Config) {
		c.CheckEvery = time.Second
		c.Compare = func(x Comparison) { led.list = append(led.list, x) }
	})
	w.maintain(10) // finish the checks triggered by the bootstrap writes
	led.list = nil
	return w, led
}

// held returns each node's checksum.
func (w *world) held(c *Comparison) map[ids.NodeID]mvcc.Delta {
	held := map[ids.NodeID]mvcc.Delta{}
	for _, n := range w.nodes[1:] {
		if x, ok := n.table.Comparison(c.Range, c.Index); ok {
			held[n.id] = x.Own.Data
		}
	}
	return held
}

// lose silently removes the newest version of a key from a node's engine.
func (n *node) lose(k string) {
	t := n.w.t
	t.Helper()
	it, err := n.store.State().DB().NewIter(&pebble.IterOptions{
		LowerBound: mvcc.AppendKey(nil, key(k), 0), UpperBound: mvcc.AppendKey(nil, key(k+"\x00"), 0),
	})
	must(t, err)
	if !it.First() {
		t.Fatalf("%v has no %s", n.id, k)
	}
	b := n.store.NewBatch()
	must(t, b.Pebble().Delete(it.Key(), nil))
	must(t, it.Close())
	must(t, n.store.CommitNoSync(b))
	b.Close()
}

func TestConsistencyCheckUsesOneIndex(t *testing.T) {
	t.Parallel()
	w, led := comparing(t)
	l := w.leader(2)
	for i := range 20 {
		l.put(fmt.Sprint("k", i), "value")
	}
	for _, n := range w.nodes[1:] {
		n.holdJobs = true
	}
	w.maintain(1)
	for i := range 20 { // write before the checksum jobs start reading
		l.put(fmt.Sprint("k", i), "newer")
	}
	if len(led.list) != 0 {
		t.Fatal("the check finished before the data was read")
	}
	for _, n := range w.nodes[1:] {
		n.holdJobs = false
	}
	w.runUntilIdle()
	if len(led.list) != 1 {
		t.Fatalf("got %d consistency checks", len(led.list))
	}
	c := &led.list[0]
	held := w.held(c)
	if j := c.Evaluate(held); len(held) != 3 || j.Result != AllEqual {
		t.Fatalf("checksums %v: result %+v", held, j)
	}
	if c.Own.Data != c.Own.Recorded || c.Own.Data.Stats.Versions != 20 {
		t.Fatalf("read %s, recorded %s", FormatChecksum(c.Own.Data), FormatChecksum(c.Own.Recorded))
	}
}

// A range without writes is not checked again.
func TestIdleRangeIsCheckedOnce(t *testing.T) {
	t.Parallel()
	w, led := comparing(t)
	w.leader(2).put("k", "v")
	w.maintain(5)
	if len(led.list) != 1 || led.list[0].Range != 2 {
		t.Fatalf("after one write: %v", led.list)
	}
	w.transfer(2, w.leader(2).id%3+1)
	w.leader(2).get("k")
	w.maintain(10)
	if len(led.list) != 1 {
		t.Fatalf("without another write: %v", led.list)
	}
	w.split(2, "m")
	w.tick(3)
	w.leader(2).put("a", "v")
	w.maintain(10)
	if n := len(led.list); n < 2 || n > 3 {
		t.Fatalf("after a split and a write: %v", led.list)
	}
}

func TestSilentlyLostWriteIsDetected(t *testing.T) {
	t.Parallel()
	for _, who := range []string{"leader", "follower"} {
		t.Run(who, func(t *testing.T) {
			t.Parallel()
			w, led := comparing(t)
			l := w.leader(2)
			l.put("k", "v")
			l.put("k", "newer")
			w.maintain(3)
			w.tick(2)
			bad := l
			if who == "follower" {
				bad = w.nodes[l.id%3+1]
			}
			bad.lose("k")
			led.list = nil
			l.put("other", "v")
			w.maintain(2)
			w.tick(2) // the followers learn that the barrier is committed
			if len(led.list) != 1 {
				t.Fatalf("got %d consistency checks", len(led.list))
			}
			c := &led.list[0]
			j := c.Evaluate(w.held(c))
			if j.Result != Different || !slices.Equal(j.Wrong, []ids.NodeID{bad.id}) {
				t.Fatalf("got %+v, want %v to be inconsistent", j, bad.id)
			}
			own, _ := bad.table.Comparison(c.Range, c.Index)
			if own.Evaluate(w.held(c)).Result != Different || own.Own.Data == j.Right {
				t.Fatal("the damaged replica's data matches its recorded checksum")
			}
			if _, wrong := bad.table.Checks(); wrong != 1 {
				t.Fatalf("the replica reported a mismatch with its recorded checksum %d times", wrong)
			}
		})
	}
}

func TestConcurrentChecksumsAreLimited(t *testing.T) {
	t.Parallel()
	w, led := comparing(t)
	for _, k := range []string{"d", "h", "p"} {
		w.split(w.leaderOf("z"), k)
		w.tick(3)
	}
	busy := w.nodes[w.leader(2).id%3+1]
	busy.holdJobs = true
	for _, k := range []string{"a", "e", "i", "q"} {
		w.leader(2).put(k, "v")
	}
	w.maintain(8)
	w.tick(2)
	busy.holdJobs = false
	w.runUntilIdle()
	answered := 0
	for i := range led.list {
		if _, ok := busy.table.Comparison(led.list[i].Range, led.list[i].Index); ok {
			answered++
		}
		if j := led.list[i].Evaluate(w.held(&led.list[i])); j.Result > SomeEqual {
			t.Errorf("%+v", j)
		}
	}
	if len(led.list) < 4 || answered != maxChecksums {
		t.Fatalf("%d of %d consistency checks were answered", answered, len(led.list))
	}
}

func TestMajorityOfVotersDecidesConsistencyCheck(t *testing.T) {
	t.Parallel()
	const v, l = roleVoter, roleLearner
	a, b, c := mvcc.Delta{Fingerprint: 1}, mvcc.Delta{Fingerprint: 2}, mvcc.Delta{Fingerprint: 3}
	same := mvcc.Delta{Fingerprint: 1, Stats: mvcc.Stats{Versions: 1}}
	type held = map[ids.NodeID]mvcc.Delta
	type roles = []metapb.ReplicaRole
	type nodes = []ids.NodeID
	three := roles{v, v, v}
	for name, x := range map[string]struct {
		roles roles
		held  held
		want  Result
		wrong nodes
	}{
		"alone":                           {roles{v}, held{1: a}, AllEqual, nil},
		"all equal":                       {three, held{1: a, 2: a, 3: a}, AllEqual, nil},
		"one does not respond":            {three, held{1: a, 3: a}, SomeEqual, nil},
		"two do not respond":              {three, held{1: a}, SomeEqual, nil},
		"one differs":                     {three, held{1: a, 2: b, 3: a}, Different, nodes{2}},
		"the first differs":               {three, held{1: b, 2: a, 3: a}, Different, nodes{1}},
		"two of three respond and differ": {three, held{1: a, 2: b}, Undecided, nil},
		"all differ":                      {three, held{1: a, 2: b, 3: c}, Undecided, nil},
		"two voters differ":               {roles{v, v}, held{1: a, 2: b}, Undecided, nil},
		"only the statistics differ":      {three, held{1: a, 2: a, 3: same}, Different, nodes{3}},
		"a learner differs": {
			roles{v, v, v, l}, held{1: a, 2: a, 3: a, 4: b}, Different, nodes{4},
		},
		"learners do not vote": {
			roles{v, v, v, l, l}, held{1: a, 4: b, 5: b}, SomeEqual, nil,
		},
		"two of five differ": {
			roles{v, v, v, v, v}, held{1: a, 2: b, 3: a, 4: c, 5: a}, Different, nodes{2, 4},
		},
	} {
		c := Comparison{Range: 2, Index: 9}
		for i, role := range x.roles {
			c.Replicas = append(c.Replicas, &metapb.Replica{
				NodeId: uint64(i + 1), ReplicaId: uint64(i + 10), Role: role,
			})
		}
		j := c.Evaluate(x.held)
		if j.Result != x.want || !slices.Equal(j.Wrong, x.wrong) {
			t.Errorf("%s: got %v, inconsistent %v; want %v, %v", name, j.Result, j.Wrong, x.want, x.wrong)
		}
	}
}

// A full-range scan is slow, and must not occupy the few goroutines that serve reads and watches.
func TestFullScansDoNotBlockRequests(t *testing.T) {
	t.Parallel()
	var surveys []func()
	led := 0
	w := threeNodes(t, func(c *Config) {
		c.CheckEvery, c.Compare = time.Second, func(Comparison) { led++ }
		c.FullScan = func(job func()) { surveys = append(surveys, job) }
	})
	l := w.leader(2)
	for i := range 20 {
		l.put(fmt.Sprint("k", i), "value")
	}
	w.maintain(3)
	w.tick(5) // followers learn what is committed
	if len(surveys) == 0 || led > 0 {
		t.Fatalf("%d consistency checks finished, %d full-range scans are queued", led, len(surveys))
	}
	for _, job := range surveys {
		job()
	}
	surveys = nil
	split := false
	l.table.Split(2, nil, func(_, _ *metapb.RangeDescriptor, err error) { split = err == nil })
	for _, what := range []string{"the middle", "the size of a half"} {
		if w.runUntilIdle(); len(surveys) != 1 {
			t.Fatalf("%d full-range scans are queued to find %s", len(surveys), what)
		}
		job := surveys[0]
		surveys = nil
		job()
	}
	if w.runUntilIdle(); !split {
		t.Error("the range is not split")
	}
}

func TestALargeNodeChecksItsRangesDaily(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		cores, ranges int
		every, round  time.Duration
	}{
		{32, 10_000, time.Minute, 24 * time.Hour},
		{32, 60, time.Minute, time.Hour},
		{2, 10_000, time.Minute, 10_000 * time.Minute},
		{32, 10_000, time.Hour, 10_000 * time.Hour},
	} {
		table := &Table{cfg: Config{Cores: c.cores, CheckEvery: c.every}}
		for id := range ids.RangeID(c.ranges) {
			table.checks.enqueue(id)
		}
		var got time.Duration
		for _, ok := table.checks.next(); ok; _, ok = table.checks.next() {
			got += table.checkInterval()
		}
		if got != c.round {
			t.Errorf("%+v: a round takes %v", c, got)
		}
	}
}

package sim

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// The serializability checker searches for a cycle among the operations on txnKeys. The stores
// provide each key's version order. An operation is ordered:
//
//   - after the writer of each version that it read or overwrote;
//   - before the operation that overwrote a version that it read;
//   - after every operation that completed before it began.
//
// If this graph is acyclic, the history is strictly serializable. Non-transactional scans and
// historical reads see a snapshot in timestamp order, so they are checked in a second graph without
// the real-time edges.

// never is the end time of an operation whose outcome is unknown.
const never = time.Duration(math.MaxInt64)

// txnOp is a transaction or a single operation.
type txnOp struct {
	name       string
	value      string // unique value that it writes to every key
	start, end time.Duration
	// snapshot is set if the operation wrote nothing and read one snapshot, which may be stale.
	snapshot bool
	fresh    bool // the snapshot must include everything completed before start
	failed   bool // its client was told that it wrote nothing
	reads    []keyRead
	wrote    []string
	adds     []string      // the counters that it increments
	at       hlc.Timestamp // timestamp of its versions; 0 if none or unknown
}

// keyRead is an operation's read of one key.
type keyRead struct {
	key     string
	version hlc.Timestamp // 0 if the key was absent
	readAt  hlc.Timestamp // read timestamp; 0 if only version is known
}

func (d *txnOp) String() string {
	var b strings.Builder
	end := "never"
	if d.end != never {
		end = d.end.String()
	}
	fmt.Fprintf(&b, "%s %s, %s to %s, saw", d.value, d.name, d.start, end)
	for _, g := range d.reads {
		fmt.Fprintf(&b, " %s=%d", g.key, g.version)
		if g.readAt != 0 {
			fmt.Fprintf(&b, " at %d", g.readAt)
		}
	}
	fmt.Fprintf(&b, ", wrote %v at %d", d.wrote, d.at)
	return b.String()
}

// stored is a version of a key found in a store.
type stored struct {
	at      hlc.Timestamp
	deleted bool
	by      *txnOp // nil if unknown
}

// checkSerializable returns an error if no serial order explains the operations. Each key's
// versions must be in ascending order.
func checkSerializable(ops []*txnOp, keys map[string][]stored) error {
	for _, d := range ops {
		if err := d.checkReads(keys); err != nil {
			return err
		}
		// An operation must write above every version that it read. Otherwise a scan at the write's
		// timestamp would see the write but not a version that it depends on.
		above := func(g keyRead) bool { return g.version >= d.at }
		if d.at != 0 && slices.ContainsFunc(d.reads, above) {
			return fmt.Errorf("an operation wrote below a version that it read:\n  %s", d)
		}
	}
	strict := slices.DeleteFunc(slices.Clone(ops), func(d *txnOp) bool { return d.snapshot })
	return errors.Join(
		newGraph(strict, keys, true).check("dependency cycle violates strict serializability"),
		newGraph(ops, keys, false).check("snapshot reads contradict each other"),
	)
}

// checkReads verifies that each read with a known timestamp returned the newest version at that
// timestamp. For an absent key it also fills in the deletion's version, if there is one.
func (d *txnOp) checkReads(keys map[string][]stored) error {
	for i := range d.reads {
		g := &d.reads[i]
		if g.readAt == 0 {
			continue
		}
		var newest stored
		for _, v := range keys[g.key] {
			if v.at <= g.readAt {
				newest = v
			}
			if late := v.by; d.fresh && late != nil && late.end < d.start && v.at > g.readAt {
				return fmt.Errorf("a read missed an acknowledged write:\n  %s\n  %s", late, d)
			}
		}
		if g.version == 0 && newest.deleted {
			g.version = newest.at
		}
		if g.version != newest.at {
			return fmt.Errorf("the newest version of %s up to %d is %d:\n  %s\n  written by %s",
				g.key, g.readAt, newest.at, d, newest.by)
		}
	}
	return nil
}

// graph is the dependency graph. It has one vertex per operation, followed by one vertex per
// completion time. Each time vertex is reachable from the operations that completed by then, and
// reaches the operations that start later. As a result, n operations need 4n real-time edges
// instead of n*n.
type graph struct {
	ops   []*txnOp
	after [][]int // successors of each vertex
}

func newGraph(ops []*txnOp, keys map[string][]stored, real bool) *graph {
	g := &graph{ops: ops, after: make([][]int, len(ops))}
	index := make(map[*txnOp]int, len(ops))
	for i, d := range ops {
		index[d] = i
	}
	edge := func(a, b *txnOp) {
		i, known := index[a]
		j, too := index[b]
		if known && too && i != j {
			g.after[i] = append(g.after[i], j)
		}
	}
	for i, d := range ops {
		for _, s := range d.reads {
			list := keys[s.key]
			at, found := slices.BinarySearchFunc(list, s.version, versionAt)
			if found {
				edge(list[at].by, d)
				at++
			}
			if at < len(list) {
				edge(ops[i], list[at].by)
			}
		}
		for _, k := range d.wrote {
			list := keys[k]
			if at, found := slices.BinarySearchFunc(list, d.at, versionAt); found && at > 0 {
				edge(list[at-1].by, d)
			}
		}
	}
	if real {
		g.realTime()
	}
	return g
}

func versionAt(v stored, at hlc.Timestamp) int { return cmp.Compare(v.at, at) }

func (g *graph) realTime() {
	var ended []int
	for i, d := range g.ops {
		if d.end != never {
			ended = append(ended, i)
		}
	}
	slices.SortStableFunc(ended, func(a, b int) int {
		return cmp.Compare(g.ops[a].end, g.ops[b].end)
	})
	first := len(g.ops)
	for n, i := range ended {
		g.after[i] = append(g.after[i], first+n)
		g.after = append(g.after, nil)
		if n > 0 {
			g.after[first+n-1] = append(g.after[first+n-1], first+n)
		}
	}
	for i, d := range g.ops {
		before, _ := slices.BinarySearchFunc(ended, d.start, func(e int, start time.Duration) int {
			return cmp.Compare(g.ops[e].end, start)
		})
		if before > 0 {
			g.after[first+before-1] = append(g.after[first+before-1], i)
		}
	}
}

func (g *graph) check(complaint string) error {
	at := g.inCycle()
	if at < 0 {
		return nil
	}
	var b strings.Builder
	for _, i := range g.shortest(at) {
		if i < len(g.ops) {
			fmt.Fprintf(&b, "\n  %s", g.ops[i])
		}
	}
	return fmt.Errorf("%s:%s", complaint, b.String())
}

// inCycle returns a vertex on a cycle, or -1. It repeatedly removes vertices without predecessors,
// and then walks backwards through the remainder until a vertex repeats.
func (g *graph) inCycle() int {
	before := make([]int, len(g.after))
	for _, list := range g.after {
		for _, j := range list {
			before[j]++
		}
	}
	var free []int
	for i, n := range before {
		if n == 0 {
			free = append(free, i)
		}
	}
	for len(free) > 0 {
		i := free[len(free)-1]
		free = free[:len(free)-1]
		before[i] = -1
		for _, j := range g.after[i] {
			if before[j]--; before[j] == 0 {
				free = append(free, j)
			}
		}
	}
	reason := make([]int, len(g.after)) // one remaining predecessor of each vertex
	start := -1
	for i, list := range g.after {
		if before[i] > 0 {
			start = i
			for _, j := range list {
				reason[j] = i
			}
		}
	}
	if start < 0 {
		return -1
	}
	been := make([]bool, len(g.after))
	for !been[start] {
		been[start] = true
		start = reason[start]
	}
	return start
}

// shortest returns the shortest cycle through a vertex.
func (g *graph) shortest(start int) []int {
	from := map[int]int{}
	for queue := []int{start}; len(queue) > 0; queue = queue[1:] {
		for _, j := range g.after[queue[0]] {
			if _, seen := from[j]; seen {
				continue
			}
			from[j] = queue[0]
			if j != start {
				queue = append(queue, j)
				continue
			}
			cycle := []int{start}
			for i := from[start]; i != start; i = from[i] {
				cycle = append(cycle, i)
			}
			slices.Reverse(cycle)
			return cycle
		}
	}
	return nil
}

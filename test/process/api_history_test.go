package process

import (
	"fmt"
	"slices"
	"testing"
	"time"
)

// observedTxn is a committed transaction. It has read every key that it writes, and writes its ID.
type observedTxn struct {
	id           string // empty for a lone read
	began, ended time.Time
	reads        map[string]string // the ID that each key held, or ""
	writes       []string
	version      uint64
}

// checkStrictlySerializable looks for a cycle among the dependencies and the real-time order. Each
// value names its writer, and each writer the value that it replaced, so all edges are known and no
// search is needed. Versions are not used.
func checkStrictlySerializable(history []*observedTxn) error {
	all := slices.SortedFunc(slices.Values(history),
		func(a, b *observedTxn) int { return a.ended.Compare(b.ended) })
	n := len(all)
	// Node i is a transaction, and node n+i the time at which it ended.
	after, waitsFor := make([][]int, 2*n), make([]int, 2*n)
	edge := func(from, to int) {
		if from != to {
			after[from] = append(after[from], to)
			waitsFor[to]++
		}
	}
	byID, overwriter := map[string]int{}, map[[2]string]int{}
	for i, txn := range all {
		byID[txn.id] = i
		for _, key := range txn.writes {
			value := [2]string{key, txn.reads[key]}
			if j, found := overwriter[value]; found && j != i {
				return fmt.Errorf("%s and %s both replaced %q", txn.id, all[j].id, value)
			}
			overwriter[value] = i
		}
	}
	for i, txn := range all {
		edge(i, n+i)
		edge(n+max(i-1, 0), n+i)
		earlier, _ := slices.BinarySearchFunc(all, txn.began,
			func(o *observedTxn, at time.Time) int { return o.ended.Compare(at) })
		if earlier > 0 {
			edge(n+earlier-1, i)
		}
		for key, value := range txn.reads {
			if j, found := byID[value]; value != "" && !found {
				return fmt.Errorf("%q read %s from %s, which did not commit", txn.id, key, value)
			} else if value != "" {
				edge(j, i)
			}
			if j, found := overwriter[[2]string{key, value}]; found {
				edge(i, j)
			}
		}
	}
	var order []int
	for i, count := range waitsFor {
		if count == 0 {
			order = append(order, i)
		}
	}
	for at := 0; at < len(order); at++ {
		for _, to := range after[order[at]] {
			if waitsFor[to]--; waitsFor[to] == 0 {
				order = append(order, to)
			}
		}
	}
	if i := slices.IndexFunc(waitsFor, func(count int) bool { return count > 0 }); i >= 0 {
		return fmt.Errorf("no serial order explains %+v", *all[i])
	}
	return nil
}

func TestTheHistoryCheckFindsAnomalies(t *testing.T) {
	quick(t)
	txn := func(id string, from, to int64, x, y string, writes ...string) *observedTxn {
		return &observedTxn{
			id, time.Unix(from, 0), time.Unix(to, 0), map[string]string{"x": x, "y": y}, writes, 0,
		}
	}
	a := txn("a", 1, 4, "", "", "x")
	for name, c := range map[string]struct {
		other *observedTxn
		valid bool
	}{
		"a later read":      {txn("b", 5, 6, "a", "", "y"), true},
		"a concurrent read": {txn("", 2, 6, "", ""), true},
		"a stale read":      {txn("", 5, 6, "", ""), false},
		"a future read":     {txn("", 0, 0, "a", ""), false},
		"a lost update":     {txn("b", 2, 3, "", "", "x"), false},
		"write skew":        {txn("b", 2, 3, "", "", "y"), false},
		"an aborted write":  {txn("", 2, 3, "c", ""), false},
	} {
		if err := checkStrictlySerializable([]*observedTxn{a, c.other}); (err == nil) != c.valid {
			t.Errorf("%s: %v", name, err)
		}
	}
}

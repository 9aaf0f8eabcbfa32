package process

import (
	"cmp"
	"maps"
	"slices"
	"time"

	checker "github.com/flotilla-kv/flotilla/test/history"
)

// observedTxn is a committed transaction. It has read every key that it writes, and writes its ID.
type observedTxn struct {
	id           string // empty for a lone read
	began, ended time.Time
	reads        map[string]string // the ID that each key held, or ""
	writes       []string
	version      uint64
}

// checkStrictlySerializable checks a history that includes every commit to the keys that it reads.
func checkStrictlySerializable(txns []*observedTxn) error {
	var ops []*checker.Op
	var changes []checker.Row
	keys := map[string]bool{}
	start := slices.MinFunc(txns, func(a, b *observedTxn) int { return a.began.Compare(b.began) }).began
	for _, txn := range txns {
		o := &checker.Op{
			Kind: "transaction " + txn.id, Began: txn.began, Ended: txn.ended,
			Call: int64(txn.began.Sub(start)), Return: int64(txn.ended.Sub(start)),
		}
		for key, value := range txn.reads {
			keys[key] = true
			o.Reads = append(o.Reads, checker.Row{Key: key, Value: value, Absent: value == ""})
		}
		for _, key := range slices.Compact(slices.Sorted(slices.Values(txn.writes))) {
			o.Writes = append(o.Writes, checker.Row{Key: key, Value: txn.id, Version: txn.version})
		}
		ops, changes = append(ops, o), append(changes, o.Writes...)
	}
	slices.SortFunc(changes, func(a, b checker.Row) int { return cmp.Compare(a.Version, b.Version) })
	if found := checker.Check(ops, slices.Sorted(maps.Keys(keys)), changes); len(found) > 0 {
		return found[0]
	}
	return nil
}

package etcd

import (
	"cmp"
	"maps"

	"github.com/tidwall/btree"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// writeSet holds the keys that a list of operations writes.
type writeSet struct {
	puts    map[string]bool
	deletes btree.Map[string, string] // start to end of disjoint spans
}

// put records a key, or fails if it was already written.
func (w *writeSet) put(key string) error {
	if _, end := w.lastDeletion(key); w.puts[key] || key < end {
		return rpctypes.ErrGRPCDuplicateKey
	}
	w.puts[key] = true
	return nil
}

// delete records the deletion of [start, end). Like etcd, it takes end literally, so an open-ended
// deletion (end is a zero byte) conflicts with no put.
func (w *writeSet) delete(start, end string) {
	if start >= end {
		return
	}
	for from, to := w.lastDeletion(end); to > start; from, to = w.lastDeletion(end) {
		w.deletes.Delete(from)
		start, end = min(start, from), max(end, to)
	}
	w.deletes.Set(start, end)
}

// lastDeletion returns the last span that starts at or before key, or an empty one.
func (w *writeSet) lastDeletion(key string) (start, end string) {
	w.deletes.Descend(key, func(from, to string) bool {
		start, end = from, to
		return false
	})
	return start, end
}

// writesOf returns the write set of a list of operations, or an error if they write a key twice.
// Both branches of a nested transaction may write the same key, since only one of them runs.
func writesOf(list []*pb.RequestOp) (w writeSet, err error) {
	w.puts = map[string]bool{}
	for _, op := range list {
		if d := op.GetRequestDeleteRange(); d != nil {
			w.delete(string(d.Key), cmp.Or(string(d.RangeEnd), string(d.Key)+"\x00"))
		}
	}
	for _, op := range list {
		t := op.GetRequestTxn()
		if t == nil {
			continue
		}
		var branches [2]writeSet
		for i, branch := range [...][]*pb.RequestOp{t.Success, t.Failure} {
			if branches[i], err = writesOf(branch); err != nil {
				return w, err
			}
		}
		maps.Copy(branches[0].puts, branches[1].puts)
		for key := range branches[0].puts {
			if err := w.put(key); err != nil {
				return w, err
			}
		}
		for i := range branches {
			for start, end := range branches[i].deletes.Scan {
				w.delete(start, end)
			}
		}
	}
	for _, op := range list {
		if p := op.GetRequestPut(); p != nil {
			if err := w.put(string(p.Key)); err != nil {
				return w, err
			}
		}
	}
	return w, nil
}

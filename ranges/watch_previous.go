package ranges

import (
	"bytes"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// maxPreviousBytes bounds the previous values of one response. A single version, such as the
// deletion of a prefix, may replace far more than a node can hold in memory.
const maxPreviousBytes = 4 << 20

// withPrevious returns a response in which each change is followed by the value that it replaced
// (proto/kv/watch.go). The values are read here, for the watches that want them, so that writes pay
// nothing. If they overfill the response, it ends at an earlier version and the watch steps back.
//
// Previous values are optional, so any doubt about the store leaves them out. The client then
// queries for them, and gets the error if there is one.
func (w *Watch) withPrevious(changes *kv.Response, maxBytes int) *kv.Response {
	t := w.tail.Load()
	before := t.r.state.Load()
	it, err := mvcc.NewIterator(w.table.cfg.Store.State().DB(), w.start, w.end)
	if err != nil {
		return changes
	}
	defer func() { _ = it.Close() }() // Get has returned any error
	now, there := t.r.afterOpen()
	if !there || now.grown != before.grown || !now.desc.HoldsSpan(w.start, w.end) {
		return changes
	}
	resp := &kv.Response{Timestamp: changes.Timestamp}
	size, room := 0, maxPreviousBytes
	for i, row := range changes.Rows {
		if i > 0 && (size >= maxBytes || room <= 0) && row.Version != changes.Rows[i-1].Version {
			resp.Timestamp = changes.Rows[i-1].Version
			t.mu.Lock()
			w.at, w.idle = resp.Timestamp, false
			t.mu.Unlock()
			break
		}
		if changes.Deleted(i) {
			resp.MarkDeleted(len(resp.Rows))
		}
		resp.Rows = append(resp.Rows, row)
		size += kv.ChangeBytes(&row)
		// Garbage collection keeps what a version above the threshold replaced.
		if room <= 0 || row.Version <= now.threshold || !bytes.HasPrefix(row.Key, w.previous) {
			continue
		}
		v, found, err := it.Get(row.Key, row.Version-1)
		if err != nil {
			room = 0
		} else if found {
			previous := kv.KeyValue{Value: bytes.Clone(v.Value)}
			resp.Rows = append(resp.Rows, previous)
			size += kv.ChangeBytes(&previous)
			room -= kv.ChangeBytes(&previous)
		}
	}
	return resp
}

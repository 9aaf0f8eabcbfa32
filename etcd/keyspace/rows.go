package keyspace

import (
	"bytes"
	"encoding/binary"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Row kinds.
const (
	tagAuth     = 'A' // see auth.go
	tagRole     = 'R'
	tagUser     = 'U'
	tagAttached = 'a'
	tagKey      = 'k'
	tagLease    = 'l'
	tagName     = 'n' // see count.go
)

const idLen = 8

// decoder reads varints. After an error, data is nil.
type decoder struct{ data []byte }

func (d *decoder) next() uint64 {
	x, n := binary.Uvarint(d.data)
	if n <= 0 {
		d.data = nil
		return 0
	}
	d.data = d.data[n:]
	if d.data == nil {
		d.data = []byte{}
	}
	return x
}

func row(head []byte, tag byte, rest ...[]byte) []byte {
	size := len(head) + 1
	for _, r := range rest {
		size += len(r)
	}
	key := append(append(make([]byte, 0, size), head...), tag)
	for _, r := range rest {
		key = append(key, r...)
	}
	return key
}

// KeyRow returns the row key for an etcd key.
func KeyRow(head, key []byte) []byte { return row(head, tagKey, key) }

// KeyRows returns the row span for [key, end). As in etcd, an empty end selects only key, and an
// end of one zero byte means no upper bound.
func KeyRows(head, key, end []byte) (from, to []byte) {
	from = KeyRow(head, key)
	switch {
	case len(end) == 0:
		return from, append(bytes.Clone(from), 0)
	case len(end) == 1 && end[0] == 0:
		return from, row(head, tagKey+1)
	}
	return from, KeyRow(head, end)
}

func idOf(lease int64) []byte { return binary.BigEndian.AppendUint64(nil, uint64(lease)) }

// LeaseRow returns the row key for a lease.
func LeaseRow(head []byte, lease int64) []byte { return row(head, tagLease, idOf(lease)) }

func attachedRow(head []byte, lease int64, key []byte) []byte {
	return row(head, tagAttached, idOf(lease), key)
}

// Fits reports whether the rows of a key are within the limit for row keys.
func Fits(head []byte, e *mvccpb.KeyValue) bool {
	size := len(head) + 1 + len(e.Key)
	if e.Lease != 0 {
		size += idLen
	}
	return size <= kv.MaxKeyBytes+1 // plus the prefix byte
}

// attachedRows returns the span of a lease's attachment rows.
func attachedRows(head []byte, lease int64) (from, to []byte) {
	from = row(head, tagAttached, idOf(lease))
	if lease == -1 {
		return from, row(head, tagAttached+1)
	}
	return from, row(head, tagAttached, idOf(lease+1))
}

// encode returns the row value for a key.
func encode(kv *mvccpb.KeyValue) []byte {
	b := make([]byte, 0, 24+len(kv.Value))
	b = binary.AppendUvarint(b, uint64(kv.CreateRevision))
	b = binary.AppendUvarint(b, uint64(kv.ModRevision))
	b = binary.AppendUvarint(b, uint64(kv.Version))
	b = binary.AppendUvarint(b, uint64(kv.Lease))
	return append(b, kv.Value...)
}

// keyValueBytes is the approximate memory of a decoded key, without its name and value.
const keyValueBytes = 128

// detach gives kv its own copy of its key and value, and returns it.
func detach(kv *mvccpb.KeyValue) *mvccpb.KeyValue {
	kv.Key, kv.Value = bytes.Clone(kv.Key), bytes.Clone(kv.Value)
	return kv
}

// Decode decodes a key's row. The result aliases value.
func Decode(key, value []byte) (*mvccpb.KeyValue, error) {
	d := decoder{value}
	kv := &mvccpb.KeyValue{
		Key: key, CreateRevision: int64(d.next()), ModRevision: int64(d.next()),
		Version: int64(d.next()), Lease: int64(d.next()),
	}
	if d.data == nil {
		return nil, errMalformed
	}
	if len(d.data) > 0 {
		kv.Value = d.data
	}
	return kv, nil
}

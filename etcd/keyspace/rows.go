package keyspace

import (
	"bytes"
	"encoding/binary"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Row kinds.
const (
	tagAttached = 'a'
	tagKey      = 'k'
	tagLease    = 'l'
	tagName     = 'n' // see count.go
)

const idLen = 8

// Head is the first row of a keyspace, which holds its metadata.
type Head struct {
	Revision  int64 // the latest revision; starts at 1
	Compacted int64 // reads below this revision fail; 0 if never compacted
	// Since is a timestamp at which Compacted was the latest revision.
	Since hlc.Timestamp
	// Full is the NOSPACE alarm: the quota was exceeded, and puts fail until the alarm is disarmed.
	Full bool
	// Quota is the size limit in bytes; 0 uses the node's default. Keep is the history retention in
	// seconds; 0 disables automatic compaction.
	Quota, Keep int64
	// Loading is the ID of the import or restore in progress, or 0.
	Loading uint64
	// Removed is set if an administrator deleted the keyspace and nothing was written since.
	Removed bool
}

const (
	firstRevision = 1
	headFormat    = 1
	headFull      = 1
	headRemoved   = 2 // older nodes ignore this flag, and clear it when they rewrite the head
)

// DecodeHead decodes a head row. An empty value yields the head of a new keyspace.
func DecodeHead(value []byte) (Head, error) {
	h := Head{Revision: firstRevision}
	if len(value) == 0 {
		return h, nil
	}
	d := decoder{value}
	format := d.next()
	h.Revision, h.Compacted = int64(d.next()), int64(d.next())
	h.Since = hlc.Timestamp(d.next())
	flags := d.next()
	h.Full, h.Removed = flags&headFull != 0, flags&headRemoved != 0
	h.Quota, h.Keep = int64(d.next()), int64(d.next())
	h.Loading = d.next()
	if format != headFormat || d.data == nil {
		return h, errMalformed
	}
	return h, nil
}

func (h *Head) encode() []byte {
	flags := uint64(0)
	if h.Full {
		flags = headFull
	}
	if h.Removed {
		flags |= headRemoved
	}
	b := make([]byte, 0, 24)
	for _, n := range []uint64{
		headFormat, uint64(h.Revision), uint64(h.Compacted), uint64(h.Since), flags,
		uint64(h.Quota), uint64(h.Keep), h.Loading,
	} {
		b = binary.AppendUvarint(b, n)
	}
	return b
}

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

package keyspace

import (
	"bytes"
	"encoding/binary"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// Kinds of rows.
const (
	tagAttached = 'a'
	tagKey      = 'k'
	tagLease    = 'l'
	tagName     = 'n' // a key's, without a value: see count.go
)

const idLen = 8

// Head is the head of a keyspace.
type Head struct {
	Revision  int64 // of the last change; a keyspace begins with 1
	Compacted int64 // reads at lower revisions are refused; 0: none are
	// Since is a moment at which Compacted was the newest revision.
	Since hlc.Timestamp
	// Full: it has reached its quota, and takes no new data until somebody disarms the alarm.
	Full bool
	// Quota is how many bytes the keyspace may have, and Keep for how many seconds its history is
	// kept; 0: what the node says, and until somebody compacts it.
	Quota, Keep int64
	// Loading is the number of the load of a snapshot that has begun and not ended; 0: none has.
	Loading uint64
	// Removed: a person has deleted it, and nothing has been written since.
	Removed bool
}

const (
	firstRevision = 1
	headFormat    = 1
	headFull      = 1
	headRemoved   = 2 // older nodes ignore it, and drop it when they write
)

// DecodeHead reads a head; no value is that of a new keyspace.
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

// decoder reads numbers; data is nil after an error.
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
	key := append(bytes.Clone(head), tag)
	for _, r := range rest {
		key = append(key, r...)
	}
	return key
}

// KeyRow returns the row of a key.
func KeyRow(head, key []byte) []byte { return row(head, tagKey, key) }

// KeyRows returns the span of the rows of [key, end), in the manner of etcd: without an end it is
// the key alone, and an end that is one zero byte is above all keys.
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

// LeaseRow returns the row of a lease.
func LeaseRow(head []byte, lease int64) []byte { return row(head, tagLease, idOf(lease)) }

func attachedRow(head []byte, lease int64, key []byte) []byte {
	return row(head, tagAttached, idOf(lease), key)
}

// attachedRows returns the span of the keys that go with a lease.
func attachedRows(head []byte, lease int64) (from, to []byte) {
	from = row(head, tagAttached, idOf(lease))
	if lease == -1 {
		return from, row(head, tagAttached+1)
	}
	return from, row(head, tagAttached, idOf(lease+1))
}

// encode returns the value of a key's row.
func encode(kv *mvccpb.KeyValue) []byte {
	b := make([]byte, 0, 24+len(kv.Value))
	b = binary.AppendUvarint(b, uint64(kv.CreateRevision))
	b = binary.AppendUvarint(b, uint64(kv.ModRevision))
	b = binary.AppendUvarint(b, uint64(kv.Version))
	b = binary.AppendUvarint(b, uint64(kv.Lease))
	return append(b, kv.Value...)
}

// Decode reads a key's row. The result aliases value.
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

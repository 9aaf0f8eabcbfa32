package keyspace

import (
	"encoding/binary"
	"slices"

	"github.com/flotilla-kv/flotilla/ranges/procedure"
)

// LeaseMask gives leases new IDs, for a keyspace that has lost its last writes.
//
// A lease's owner may have attached or deleted keys in those writes. If it could still renew the
// lease, it would believe that it holds locks that are free, and keep others that it has released.
// Revoking the lease would free its locks while the owner still relies on its last renewal. Under a
// new ID, the keys last for one TTL, and the owner's next renewal fails.
type LeaseMask int64

// NewLeaseMask needs a new random number each time: one mask twice would restore the first IDs.
func NewLeaseMask(random int64) LeaseMask { return LeaseMask(random | 1) }

// LeaseSpan returns the relative span of the lease rows.
func LeaseSpan() (start, end []byte) { return []byte{tagLease}, []byte{tagLease + 1} }

// AttachmentSpan returns the relative span of the rows that attach keys to leases.
func AttachmentSpan() (start, end []byte) { return []byte{tagAttached}, []byte{tagAttached + 1} }

// AttachedKeyRow returns the relative key row that a relative attachment row names.
func AttachedKeyRow(attachment []byte) []byte {
	return KeyRow(nil, attachment[min(1+idLen, len(attachment)):])
}

// Apply returns a relative row with the new ID in place of the old one. It returns other rows,
// and malformed ones, as they are.
func (m LeaseMask) Apply(r procedure.Row) procedure.Row {
	switch {
	case len(r.Key) > idLen && (r.Key[0] == tagLease || r.Key[0] == tagAttached):
		r.Key = slices.Clone(r.Key)
		binary.BigEndian.PutUint64(r.Key[1:], binary.BigEndian.Uint64(r.Key[1:])^uint64(m))
	case len(r.Key) > 0 && r.Key[0] == tagKey:
		if e, err := Decode(nil, r.Value); err == nil && e.Lease != 0 {
			e.Lease ^= int64(m)
			r.Value = encode(e)
		}
	}
	return r
}

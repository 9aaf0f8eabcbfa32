package descriptor

import (
	"bytes"
	"crypto/sha256"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// A descriptor remembers the former keyspaces of its span in a Bloom filter of a fixed size. A
// false positive only makes a new keyspace start at a high revision. That happens to one name in
// 700 after 10 removals in a span, and to one in 12 after 50.
const (
	filterBytes  = 32 // one byte of a hash selects a bit
	filterHashes = 3
)

// FormerKeyspace returns the record of one keyspace, which was last written at the given time.
func FormerKeyspace(head []byte, lastWrite hlc.Timestamp) *metapb.FormerKeyspaces {
	names, hash := make([]byte, filterBytes), sha256.Sum256(head)
	for _, bit := range hash[:filterHashes] {
		names[bit/8] |= 1 << (bit % 8)
	}
	return &metapb.FormerKeyspaces{Names: names, LastWrite: uint64(lastWrite)}
}

// AllKeyspaces returns a record that includes every name.
func AllKeyspaces() *metapb.FormerKeyspaces {
	return &metapb.FormerKeyspaces{Names: bytes.Repeat([]byte{0xff}, filterBytes)}
}

// AddFormer adds a record, which may be nil, to d's former keyspaces.
func AddFormer(d *metapb.RangeDescriptor, f *metapb.FormerKeyspaces) {
	if f == nil {
		return
	}
	names := make([]byte, filterBytes)
	copy(names, d.GetFormer().GetNames())
	for i := range min(filterBytes, len(f.GetNames())) {
		names[i] |= f.Names[i]
	}
	d.Former = &metapb.FormerKeyspaces{
		Names: names, LastWrite: max(d.GetFormer().GetLastWrite(), f.GetLastWrite()),
	}
}

// MayHaveHeld reports whether d's span may once have held the keyspace with the given head.
func MayHaveHeld(d *metapb.RangeDescriptor, head []byte) bool {
	names := d.GetFormer().GetNames()
	for i, bits := range FormerKeyspace(head, 0).Names {
		if i >= len(names) || names[i]&bits != bits {
			return false
		}
	}
	return true
}

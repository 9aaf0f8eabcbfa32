package mvcc

import (
	"fmt"
	"math/bits"

	"github.com/cockroachdb/pebble/v2"

	"github.com/flotilla-kv/flotilla/internal/invariant"
)

// Put writes a version to b, copying key and v.Value. newest describes the key's newest version
// before the write, and v.Timestamp must be above it. Put returns the delta and the key's new
// Newest, for a later write in the same batch. It does not allocate if b has spare capacity.
func Put(b *pebble.Batch, key []byte, v Version, newest Newest) (Delta, Newest, error) {
	if v.Timestamp == 0 || (newest.Found && v.Timestamp <= newest.Timestamp) {
		invariant.Failf("cannot write a version at %d over a newer one at %d",
			v.Timestamp, newest.Timestamp)
	}
	keyLen, valueLen := len(key)+suffixLen, valueSize(v)
	op := b.SetDeferred(keyLen, valueLen)
	k := AppendKey(op.Key[:0:keyLen], key, v.Timestamp)
	raw := AppendValue(op.Value[:0:valueLen], v)
	if len(k) != keyLen || len(raw) != valueLen {
		invariant.Failf("encoded key and value are %d+%d bytes, expected %d+%d",
			len(k), len(raw), keyLen, valueLen)
	}
	d := Delta{Fingerprint: fingerprint(k, raw)}
	if err := op.Finish(); err != nil {
		return Delta{}, newest, fmt.Errorf("put: %w", err)
	}
	if newest.Found && !newest.Tombstone {
		d.Stats.shadow(newest.KeyBytes, newest.ValueBytes)
	}
	d.Stats.add(&v, int64(keyLen), int64(valueLen))
	return d, NewestOf(key, v), nil
}

// NewestOf returns the Newest of a key whose newest version is v.
func NewestOf(key []byte, v Version) Newest {
	n := Newest{
		Found:      true,
		Tombstone:  v.Tombstone,
		Marks:      v.Marks,
		Timestamp:  v.Timestamp,
		Identity:   v.Identity,
		Expiry:     v.Expiry,
		KeyBytes:   KeyBytes(len(key)),
		ValueBytes: int64(valueSize(v)),
	}
	n.Identity.Floor = 0
	return n
}

// KeyBytes returns the encoded size of a key of the given length.
func KeyBytes(key int) int64 { return int64(key + suffixLen) }

// valueSize returns the number of bytes that AppendValue appends.
func valueSize(v Version) int {
	n := 1
	if v.Identity.Client != 0 {
		n += clientLen + uvarintLen(v.Identity.Sequence)
		if v.Identity.Operation != 0 {
			n += uvarintLen(uint64(v.Identity.Operation))
		}
	}
	if v.Expiry > 0 {
		n += uvarintLen(uint64(v.Expiry))
	}
	if len(v.moreIDs) > 0 {
		n += uvarintLen(uint64(len(v.moreIDs))) + len(v.moreIDs)
	}
	if !v.Tombstone {
		n += len(v.Value)
	}
	return n
}

// uvarintLen returns the encoded size of x as a uvarint.
func uvarintLen(x uint64) int { return max(1, (bits.Len64(x)+6)/7) }

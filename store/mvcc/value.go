package mvcc

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// ErrCorrupt means that stored bytes are not in this package's format. The replica that holds them
// must not serve further reads.
var ErrCorrupt = errors.New("corrupt version")

// Value header flags.
const (
	flagTombstone = 1 << 0
	flagIdentity  = 1 << 1
	flagOperation = 1 << 2 // the write ID has a nonzero operation
	flagExpiry    = 1 << 3
	flagMoreIDs   = 1 << 4 // from version.SharedLocks on
	marksShift    = 5      // the next bits are the marks, from version.RowMarks on

	knownFlags = flagTombstone | flagIdentity | flagOperation | flagExpiry | flagMoreIDs |
		byte(rows.AllMarks)<<marksShift
)

const clientLen = 8

// Version is one version of a key. Value aliases the iterator or buffer it was
// decoded from.
type Version struct {
	Timestamp hlc.Timestamp
	Tombstone bool // marks a deletion; Value is ignored
	Marks     rows.Marks
	Identity  kv.Identity // write ID; its Floor field is not stored
	Expiry    int64       // when the value expires (see package kv), or 0
	Value     []byte
	// moreIDs encodes the write IDs of the other additions that committed at the same timestamp.
	moreIDs []byte
}

// AddWriter adds a further write ID to the version.
func (v *Version) AddWriter(id kv.Identity) {
	v.moreIDs = binary.LittleEndian.AppendUint64(slices.Clip(v.moreIDs), id.Client)
	v.moreIDs = binary.AppendUvarint(v.moreIDs, id.Sequence)
	v.moreIDs = binary.AppendUvarint(v.moreIDs, uint64(id.Operation))
}

// WrittenBy reports whether one of the version's write IDs matches.
func (v *Version) WrittenBy(matches func(kv.Identity) bool) bool {
	id, rest, ok := v.Identity, v.moreIDs, true
	for ok && !matches(id) {
		id, rest, ok = decodeIdentity(rest, true)
	}
	return ok
}

// AppendValue appends a version's header and value to dst and returns the extended slice. The
// timestamp is stored in the key. A negative expiry is omitted.
func AppendValue(dst []byte, v Version) []byte {
	at := len(dst)
	dst = append(dst, 0)
	flags := byte(v.Marks) << marksShift
	if v.Identity.Client != 0 {
		flags |= flagIdentity
		dst = binary.LittleEndian.AppendUint64(dst, v.Identity.Client)
		dst = binary.AppendUvarint(dst, v.Identity.Sequence)
		if v.Identity.Operation != 0 {
			flags |= flagOperation
			dst = binary.AppendUvarint(dst, uint64(v.Identity.Operation))
		}
	}
	if v.Expiry > 0 {
		flags |= flagExpiry
		dst = binary.AppendUvarint(dst, uint64(v.Expiry))
	}
	if len(v.moreIDs) > 0 {
		flags |= flagMoreIDs
		dst = appendString(dst, v.moreIDs)
	}
	if v.Tombstone {
		flags |= flagTombstone
	} else {
		dst = append(dst, v.Value...)
	}
	dst[at] = flags
	return dst
}

// DecodeValue is the inverse of AppendValue. Value aliases data, and Timestamp is left 0. Every
// error wraps ErrCorrupt.
func DecodeValue(data []byte) (Version, error) {
	var v Version
	if len(data) == 0 {
		return v, fmt.Errorf("%w: value has no header", ErrCorrupt)
	}
	flags, rest := data[0], data[1:]
	if flags&^knownFlags != 0 || flags&(flagIdentity|flagOperation) == flagOperation {
		return v, fmt.Errorf("%w: invalid flags %#x in value header", ErrCorrupt, flags)
	}
	ok := true
	if flags&flagIdentity != 0 {
		v.Identity, rest, ok = decodeIdentity(rest, flags&flagOperation != 0)
	}
	if ok && flags&flagExpiry != 0 {
		var expiry uint64
		expiry, rest, ok = uvarint(rest)
		ok = ok && expiry <= math.MaxInt64
		v.Expiry = int64(expiry)
	}
	if ok && flags&flagMoreIDs != 0 {
		v.moreIDs, rest, ok = cutString(rest)
		for ids := v.moreIDs; ok && len(ids) > 0; {
			_, ids, ok = decodeIdentity(ids, true)
		}
		ok = ok && len(v.moreIDs) > 0
	}
	v.Tombstone, v.Marks = flags&flagTombstone != 0, rows.Marks(flags>>marksShift)
	if !ok || (v.Tombstone && len(rest) != 0) {
		return Version{}, fmt.Errorf("%w: malformed header in a value of %d bytes with flags %#x",
			ErrCorrupt, len(data), flags)
	}
	if !v.Tombstone {
		v.Value = rest
	}
	return v, nil
}

func decodeIdentity(data []byte, operation bool) (id kv.Identity, rest []byte, ok bool) {
	if len(data) < clientLen {
		return id, nil, false
	}
	id.Client = binary.LittleEndian.Uint64(data)
	id.Sequence, data, ok = uvarint(data[clientLen:])
	if ok && operation {
		var op uint64
		op, data, ok = uvarint(data)
		ok = ok && op <= math.MaxUint32
		id.Operation = uint32(op)
	}
	return id, data, ok && id.Client != 0
}

func uvarint(data []byte) (x uint64, rest []byte, ok bool) {
	x, n := binary.Uvarint(data)
	if n <= 0 {
		return 0, nil, false
	}
	return x, data[n:], true
}

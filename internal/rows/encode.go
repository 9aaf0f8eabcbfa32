package rows

import (
	"bytes"
	"encoding/binary"
	"errors"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// The packed encoding of a row is used in spill files and in the pages of kv.VerbExport and
// kv.VerbIngest, so it is part of the protocol:
//
//	key length (uvarint), value length + 1 or 0 for a deletion (uvarint), timestamp (uvarint),
//	[expiry (uvarint)], key, value

// HasExpiry is added to the key length of a row that has an expiry. It exceeds the size of any row,
// so a reader without support for expiries rejects the row.
const HasExpiry = 1 << 34

// MaxOverhead bounds the size of a packed row without its key and value. The lengths take at most 5
// bytes each.
const MaxOverhead = 3 * binary.MaxVarintLen64

// ErrMalformed means that data does not begin with a packed row.
var ErrMalformed = errors.New("malformed row")

// Append appends the packed encoding of a row to dst.
func Append(dst []byte, r Row) []byte {
	key, value := uint64(len(r.Key)), uint64(len(r.Value))+1
	if r.Deleted {
		value, r.Value = 0, nil
	} else if r.Expiry != 0 {
		key += HasExpiry
	}
	dst = binary.AppendUvarint(dst, key)
	dst = binary.AppendUvarint(dst, value)
	dst = binary.AppendUvarint(dst, uint64(r.Timestamp))
	if key >= HasExpiry {
		dst = binary.AppendUvarint(dst, uint64(r.Expiry))
	}
	return append(append(dst, r.Key...), r.Value...)
}

// Cut decodes the packed row at the start of data. The row aliases data. An empty value is nil.
func Cut(data []byte) (r Row, rest []byte, err error) {
	var header [4]uint64
	for i := 0; i < 3 || i == 3 && header[0]&HasExpiry != 0; i++ {
		x, n := binary.Uvarint(data)
		if n <= 0 {
			return Row{}, nil, ErrMalformed
		}
		header[i], data = x, data[n:]
	}
	key, value := header[0]&^HasExpiry, max(header[1], 1)-1
	if key > uint64(len(data)) || value > uint64(len(data))-key ||
		header[0] != key && (header[1] == 0 || int64(header[3]) <= 0) {
		return Row{}, nil, ErrMalformed
	}
	r = Row{
		Key: data[:key:key], Timestamp: hlc.Timestamp(header[2]), Expiry: int64(header[3]),
		Deleted: header[1] == 0,
	}
	if value > 0 {
		r.Value = data[key : key+value : key+value]
	}
	return r, data[key+value:], nil
}

// Clone returns a copy that shares no memory with r.
func (r Row) Clone() Row {
	r.Key, r.Value = bytes.Clone(r.Key), bytes.Clone(r.Value)
	return r
}

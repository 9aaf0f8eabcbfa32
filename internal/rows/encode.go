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

// marksShift is the position of a row's marks in its key length, for the same reason.
const marksShift = 35

// AddMarks adds a row's marks to its key length.
func AddMarks(length uint64, m Marks) uint64 { return length | uint64(m)<<marksShift }

// CutMarks is the inverse of AddMarks. An unknown mark stays in the length, which is then invalid.
func CutMarks(length uint64) (uint64, Marks) {
	m := Marks(length>>marksShift) & AllMarks
	return length &^ AddMarks(0, m), m
}

// MaxOverhead bounds the size of a packed row without its key and value. The lengths take at most 6
// bytes each, and the expiry 7.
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
	dst = binary.AppendUvarint(dst, AddMarks(key, r.Marks))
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
	var marks Marks
	header[0], marks = CutMarks(header[0])
	key, value := header[0]&^HasExpiry, max(header[1], 1)-1
	if key > uint64(len(data)) || value > uint64(len(data))-key ||
		header[0] != key && (header[1] == 0 || int64(header[3]) <= 0) {
		return Row{}, nil, ErrMalformed
	}
	r = Row{
		Key: data[:key:key], Timestamp: hlc.Timestamp(header[2]), Expiry: int64(header[3]),
		Deleted: header[1] == 0, Marks: marks,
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

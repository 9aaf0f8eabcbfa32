package kv

import (
	"bytes"
	"encoding/binary"

	"github.com/flotilla-kv/flotilla/internal/rows"
)

// Delimiter groups the keys of a scan by their common prefixes, like the directories of a file
// system. It needs version.Delimiters.
//
// It only permits a node to omit rows. Of each common prefix, the response needs only the first
// live key in the order of the scan, without its value. The client drops whatever else it gets, so
// a page without the field serves too, and a prefix may span pages and ranges.
//
// The methods accept nil, which groups and omits nothing.
type Delimiter struct {
	Bytes  []byte
	Offset uint32 // where in an internal key the search for Bytes begins
	// AnyByte makes each of up to MaxDelimiterSet bytes a delimiter of its own.
	AnyByte bool
	// WithLocks includes the keys of locks (marks.go). Other scans leave their omission to the
	// client, but here a key that it omits must not stand for a prefix.
	WithLocks bool
}

// MaxDelimiterSet limits the bytes of a Delimiter with AnyByte.
const MaxDelimiterSet = 8

// CommonPrefix returns an internal key up to the end of its first delimiter, or nil if it has none.
// Every key that begins with the result has the same result, so those keys form one span.
func (d *Delimiter) CommonPrefix(key []byte) []byte {
	if d == nil || len(d.Bytes) == 0 || uint64(d.Offset) >= uint64(len(key)) {
		return nil
	}
	size := len(d.Bytes)
	if d.AnyByte {
		size = 1
	}
	var prefix []byte
	for rest := d.Bytes; len(rest) > 0; rest = rest[size:] {
		if i := bytes.Index(key[d.Offset:], rest[:size]); i >= 0 {
			end := int(d.Offset) + i + size
			key = key[:end:end]
			prefix = key
		}
	}
	return prefix
}

// Omits reports whether the scan ignores a row with some marks.
func (d *Delimiter) Omits(marks rows.Marks) bool {
	return d != nil && !d.WithLocks && marks.OfLock()
}

// Past returns the position that follows the keys with a common prefix, in the order of a scan: the
// next start, or the next end of a reverse scan.
func Past(prefix []byte, reverse bool) []byte {
	if reverse {
		return prefix
	}
	return PrefixEnd(prefix)
}

// The encoded flags of a Delimiter.
const (
	delimiterAnyByte = 1 << iota
	delimiterWithLocks

	delimiterKnown = 1<<iota - 1
)

func (d *Delimiter) size() int { return bytesLen(d.Bytes) + uvarintLen(uint64(d.Offset)) + 1 }

func (d *Delimiter) appendTo(dst []byte) []byte {
	dst = binary.AppendUvarint(appendBytes(dst, d.Bytes), uint64(d.Offset))
	flags := when(d.AnyByte, delimiterAnyByte) | when(d.WithLocks, delimiterWithLocks)
	return append(dst, byte(flags))
}

func (d *decoder) delimiter() *Delimiter {
	read := &Delimiter{Bytes: d.bytes(), Offset: d.uvarint32()}
	flags := d.byte()
	d.check(flags&^delimiterKnown == 0)
	read.AnyByte, read.WithLocks = flags&delimiterAnyByte != 0, flags&delimiterWithLocks != 0
	return read
}

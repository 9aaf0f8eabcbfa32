package store

import (
	"encoding/binary"
	"errors"
	"hash/crc32"
	"slices"

	"github.com/cockroachdb/pebble/v2/batchrepr"

	"github.com/flotilla-kv/flotilla/store/wal"
)

// encoder writes a journal record.
type encoder struct {
	buf  []byte
	base int          // offset in buf of the record's body
	at   wal.Position // log position of base
}

func (e *encoder) number(n uint64) { e.buf = binary.AppendUvarint(e.buf, n) }

func (e *encoder) change(c *logChange, j *journal) {
	e.buf = append(e.buf, c.kind)
	e.number(uint64(c.r))
	switch c.kind {
	case logIngest:
		e.number(c.ingest)
	case logAppend, logRewrite:
		e.number(uint64(len(c.entries)))
		first := c.entries[0].GetIndex()
		e.number(first)
		for i, entry := range c.entries {
			size := entryValueLen(entry)
			e.number(uint64(size))
			begin := len(e.buf) + checksumBytes
			at := wal.Position{Segment: e.at.Segment, Offset: e.at.Offset + uint32(begin-e.base)}
			old, ok := c.g.setLoc(first+uint64(i), entryLoc{at, uint32(size)})
			if ok {
				j.use(e.at.Segment).hold(size)
			}
			if c.kind == logAppend && old.Segment != 0 { // the batch contains the entry twice
				j.use(old.Segment).hold(-int(old.size))
			}
			e.buf = slices.Grow(e.buf, checksumBytes+size)[:begin+size] // overwritten below
			putEntryValue(e.buf[begin:], entry)
			binary.LittleEndian.PutUint32(e.buf[begin-checksumBytes:], entrySum(e.buf[begin:]))
		}
	}
}

// engine encodes the engine writes as literal bytes interleaved with references to earlier entries.
func (e *encoder) engine(b *Batch) {
	repr := b.b.Repr()
	from := batchrepr.HeaderLen
	for _, r := range b.references {
		e.number(uint64(r.from - from))
		e.buf = append(e.buf, repr[from:r.from]...)
		e.number(uint64(r.to - r.from))
		e.number(uint64(r.at.Segment))
		e.number(uint64(r.at.Offset))
		from = r.to
	}
	e.number(uint64(len(repr) - from))
	e.buf = append(e.buf, repr[from:]...)
}

const checksumBytes = 4

//lint:allow package-var table: of the checksum
var castagnoli = crc32.MakeTable(crc32.Castagnoli)

func entrySum(value []byte) uint32 { return crc32.Checksum(value, castagnoli) }

// errMalformedRecord means that a journal record has a valid checksum but cannot be decoded.
var errMalformedRecord = errors.New("malformed journal record")

// decoder reads a journal record. After an error it returns only zero values.
type decoder struct {
	rest []byte
	err  error
}

func (d *decoder) number() uint64 {
	n, w := binary.Uvarint(d.rest)
	if w <= 0 {
		d.err, d.rest = errMalformedRecord, nil
		return 0
	}
	d.rest = d.rest[w:]
	return n
}

func (d *decoder) bytes(n uint64) []byte {
	if n > uint64(len(d.rest)) {
		d.err, d.rest = errMalformedRecord, nil
		return nil
	}
	b := d.rest[:n:n]
	d.rest = d.rest[n:]
	return b
}

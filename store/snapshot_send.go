package store

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"github.com/cespare/xxhash/v2"
	"github.com/cockroachdb/pebble/v2"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/store/keys"
)

// OutgoingSnapshot is a consistent view of one replica, and is cheap to create. It is not safe for
// concurrent use and must be closed.
//
// It is backed by a Pebble iterator, which keeps showing the store as of its creation even when its
// bounds change. A Pebble snapshot would not do: a span that an ingest excises vanishes from it,
// and this node may receive a snapshot of the very range that it is sending. A Pebble snapshot also
// holds back compaction everywhere. The iterator pins up to four memtables, so the number of
// outgoing snapshots is limited.
type OutgoingSnapshot struct {
	s     *Store
	it    *pebble.Iterator
	state *ReplicaState
	spans []keys.Span // remaining spans; the first is in progress
	begun bool        // the iterator is in spans[0]
	chunk chunkWriter
}

// NewSnapshot pins the replica's current state. It returns ErrNoReplica if there is no replica, or
// if the range was merged away and only its records remain, since its data then belongs to another
// range.
func (s *Store) NewSnapshot(r ids.RangeID) (*OutgoingSnapshot, error) {
	it, err := s.iterator(keys.Span{
		Lo: keys.Range(r, keys.RangeTombstone), Hi: keys.Range(r, keys.RangeOwnEnd),
	})
	if err != nil {
		return nil, err
	}
	rs, err := readReplica(it, r)
	if err == nil && rs == nil {
		err = ErrNoReplica
	}
	if err == nil {
		err = checkNotGone(it, r)
	}
	if err != nil {
		return nil, fmt.Errorf("snapshot of %v from store %q: %w", r, s.o.Dir,
			errors.Join(err, it.Close()))
	}
	o := &OutgoingSnapshot{s: s, it: it, state: rs}
	for _, space := range keys.Spaces() {
		o.spans = append(o.spans,
			keys.SpanIn(space, rs.Descriptor.GetStart(), rs.Descriptor.GetEnd()))
	}
	return o, nil
}

// checkNotGone returns ErrNoReplica if the pinned view has the range's final tombstone.
func checkNotGone(it *pebble.Iterator, r ids.RangeID) error {
	v, err := seekExact(it, keys.Range(r, keys.RangeTombstone))
	if err != nil || v == nil {
		return err
	}
	next, err := decodeTombstone(v)
	if err == nil && next == ids.EveryReplica {
		err = ErrNoReplica
	}
	return err
}

// State returns the view's descriptor and applied state. The caller must not modify them.
func (o *OutgoingSnapshot) State() *ReplicaState { return o.state }

// Next returns the next chunk of about 256 KiB, or io.EOF at the end. The next call overwrites it.
func (o *OutgoingSnapshot) Next() ([]byte, error) {
	for len(o.spans) > 0 && !o.chunk.full() {
		var ok bool
		if o.begun {
			ok = o.it.Next()
		} else {
			o.it.SetBounds(o.spans[0].Lo, o.spans[0].Hi)
			ok, o.begun = o.it.First(), true
		}
		if !ok {
			if err := o.it.Error(); err != nil {
				return nil, o.failed(err)
			}
			o.spans, o.begun = o.spans[1:], false
			continue
		}
		v, err := o.it.ValueAndErr()
		if err != nil {
			return nil, o.failed(err)
		}
		o.chunk.add(o.it.Key(), v)
	}
	if o.chunk.n == 0 {
		return nil, io.EOF
	}
	return o.chunk.take(), nil
}

func (o *OutgoingSnapshot) failed(err error) error {
	return fmt.Errorf("snapshot of range %d from store %q: %w",
		o.state.Descriptor.GetRangeId(), o.s.o.Dir, err)
}

// Close releases the view. A second Close does nothing.
func (o *OutgoingSnapshot) Close() {
	if o.it == nil {
		return
	}
	// Next has already reported any error.
	_ = o.it.Close()
	o.it, o.spans = nil, nil
}

// A snapshot is sent in chunks. A chunk consists of a count (4 bytes), that many key-value pairs in
// engine order with uvarint length prefixes, and the xxhash64 of everything before it (8 bytes).
// Fixed-size integers are little endian.
const (
	chunkBytes    = 256 << 10 // target size; the last pair may exceed it
	chunkOverhead = 4 + 8
)

// chunkWriter builds chunks from key-value pairs.
type chunkWriter struct {
	b []byte
	n uint32
}

func (c *chunkWriter) add(key, value []byte) {
	if c.n == 0 {
		c.b = append(c.b[:0], 0, 0, 0, 0)
	}
	c.b = binary.AppendUvarint(c.b, uint64(len(key)))
	c.b = append(c.b, key...)
	c.b = binary.AppendUvarint(c.b, uint64(len(value)))
	c.b = append(c.b, value...)
	c.n++
}

func (c *chunkWriter) full() bool { return len(c.b) >= chunkBytes }

// take returns the chunk and starts a new one.
func (c *chunkWriter) take() []byte {
	binary.LittleEndian.PutUint32(c.b, c.n)
	out := binary.LittleEndian.AppendUint64(c.b, xxhash.Sum64(c.b))
	*c = chunkWriter{b: out[:0]}
	return out
}

// openChunk verifies a chunk and returns its pairs for forEachPair.
func openChunk(chunk []byte) (pairs []byte, count uint32, err error) {
	if len(chunk) < chunkOverhead {
		return nil, 0, fmt.Errorf("%w: chunk of %d bytes is too short", ErrBadSnapshot, len(chunk))
	}
	body, sum := chunk[:len(chunk)-8], binary.LittleEndian.Uint64(chunk[len(chunk)-8:])
	if xxhash.Sum64(body) != sum {
		return nil, 0, fmt.Errorf("%w: checksum mismatch in a chunk of %d bytes",
			ErrBadSnapshot, len(chunk))
	}
	return body[4:], binary.LittleEndian.Uint32(body), nil
}

// forEachPair calls f for every pair; key and value alias pairs.
func forEachPair(pairs []byte, f func(key, value []byte) error) (count uint32, err error) {
	for len(pairs) > 0 {
		key, rest, ok := takeString(pairs)
		if !ok {
			return count, fmt.Errorf("%w: pair %d is truncated", ErrBadSnapshot, count)
		}
		value, rest, ok := takeString(rest)
		if !ok {
			return count, fmt.Errorf("%w: pair %d is truncated", ErrBadSnapshot, count)
		}
		if err := f(key, value); err != nil {
			return count, err
		}
		pairs = rest
		count++
	}
	return count, nil
}

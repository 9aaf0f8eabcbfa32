// Package logentry defines the format of Raft log entries for ranges. Logs outlive binaries, and
// nodes of different releases apply the same entries, so the format must stay stable. A test
// decodes a fixture of entries written by a release.
//
// Every entry, and the context of every configuration change, consists of:
//
//	format (1 byte), kind (1), closed timestamp (8), bounds hash (8), fingerprint delta (8)
//	varints: evaluation term, generation, sequence, eight statistics deltas (zigzag)
//	body
//
// Format 2 has a ninth delta, mvcc.Stats.Expiring, and is used only if that is not 0. Fixed-width
// numbers are little endian. Any change to this layout needs a new format number.
package logentry

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// The first byte of an entry.
const (
	format         = 1
	formatExpiring = 2
)

func knownFormat(data []byte) bool { return data[0] == format || data[0] == formatExpiring }

// Kind identifies the type of an entry's body.
type Kind byte

// Entry kinds. A replica halts on an unknown kind.
const (
	Write       Kind = 1 // body: a Pebble batch
	Split       Kind = 2 // body: see EncodeSplit
	GCThreshold Kind = 3 // body: see EncodeThreshold
	Replicas    Kind = 4 // body: see EncodeReplicas; in a configuration change's context
	MergeMark   Kind = 5 // body: see EncodeMergeMark
	Barrier     Kind = 6 // changes no data; body: empty, EncodeComparison or EncodeCheckpoint
	Absorb      Kind = 7 // body: see EncodeAbsorb
	Mode        Kind = 8 // body: a metapb.RangeMode
	ClosedSpan  Kind = 9 // body: a metapb.ClosedSpan; needs version.ClosedSpans
)

// IsBarrier reports whether an entry is a barrier. Group.stageAppend in multiraft explains their
// purpose.
func IsBarrier(data []byte) bool { return is(Barrier, data) }

// IsWrite reports whether an entry only changes keys.
func IsWrite(data []byte) bool { return is(Write, data) }

func is(k Kind, data []byte) bool {
	return len(data) >= fixedHeader && knownFormat(data) && Kind(data[1]) == k
}

// ErrUnknown means that this binary cannot apply an entry. The replica halts, because skipping the
// entry would make replicas diverge.
var ErrUnknown = errors.New("log entry has an unknown format or kind")

// Header holds the fields that determine whether apply accepts an entry.
type Header struct {
	Kind Kind
	// Term is the term in which the entry was evaluated. Apply compares it with the entry's Raft
	// term.
	Term ids.Term
	// Generation and Bounds identify the descriptor at evaluation. A structural entry requires the
	// same generation, and a write the same bounds (ranges.state.accepts).
	Generation ids.Generation
	Bounds     uint64
	Sequence   uint64 // the leader's proposal number, which identifies the waiting request
	// Closed is the closed timestamp: no later entry writes at or below it. The first release
	// writes 0.
	Closed hlc.Timestamp
	Delta  mvcc.Delta
}

const fixedHeader = 2 + 8 + 8 + 8

// maxHeader bounds the encoded header: twelve varints of at most ten bytes.
const maxHeader = fixedHeader + 12*binary.MaxVarintLen64

func statsFields(s *mvcc.Stats) [8]*int64 {
	return [8]*int64{
		&s.Keys, &s.Versions, &s.Tombstones, &s.KeyBytes,
		&s.ValueBytes, &s.LiveBytes, &s.Intents, &s.GarbageBytes,
	}
}

// Encode returns a new slice with header and body.
func Encode(h Header, body []byte) []byte {
	dst := make([]byte, 0, maxHeader+len(body))
	dst = append(dst, format, byte(h.Kind))
	dst = binary.LittleEndian.AppendUint64(dst, uint64(h.Closed))
	dst = binary.LittleEndian.AppendUint64(dst, h.Bounds)
	dst = binary.LittleEndian.AppendUint64(dst, h.Delta.Fingerprint)
	dst = binary.AppendUvarint(dst, uint64(h.Term))
	dst = binary.AppendUvarint(dst, uint64(h.Generation))
	dst = binary.AppendUvarint(dst, h.Sequence)
	for _, f := range statsFields(&h.Delta.Stats) {
		dst = binary.AppendVarint(dst, *f)
	}
	if n := h.Delta.Stats.Expiring; n != 0 {
		dst = binary.AppendVarint(dst, n)
		dst[0] = formatExpiring
	}
	return append(dst, body...)
}

// Decode splits an entry into its header and body. The body aliases data.
func Decode(data []byte) (h Header, body []byte, err error) {
	if len(data) < fixedHeader {
		return h, nil, fmt.Errorf("%w: entry is too short (%d bytes)", ErrUnknown, len(data))
	}
	h.Kind = Kind(data[1])
	if !knownFormat(data) || h.Kind < Write || h.Kind > ClosedSpan {
		return h, nil, fmt.Errorf("%w: format %d, kind %d", ErrUnknown, data[0], data[1])
	}
	h.Closed = hlc.Timestamp(binary.LittleEndian.Uint64(data[2:]))
	h.Bounds = binary.LittleEndian.Uint64(data[10:])
	h.Delta.Fingerprint = binary.LittleEndian.Uint64(data[18:])
	rest := data[fixedHeader:]
	var numbers [3]uint64
	for i := range numbers {
		v, n := binary.Uvarint(rest)
		if n <= 0 {
			return h, nil, fmt.Errorf("%w: header is truncated", ErrUnknown)
		}
		numbers[i], rest = v, rest[n:]
	}
	h.Term, h.Generation = ids.Term(numbers[0]), ids.Generation(numbers[1])
	h.Sequence = numbers[2]
	for _, f := range statsFields(&h.Delta.Stats) {
		v, n := binary.Varint(rest)
		if n <= 0 {
			return h, nil, fmt.Errorf("%w: header is truncated", ErrUnknown)
		}
		*f, rest = v, rest[n:]
	}
	if data[0] == formatExpiring {
		v, n := binary.Varint(rest)
		if n <= 0 {
			return h, nil, fmt.Errorf("%w: header is truncated", ErrUnknown)
		}
		h.Delta.Stats.Expiring, rest = v, rest[n:]
	}
	return h, rest, nil
}

package kv

import (
	"encoding/binary"
	"math/bits"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// Frame format. Fixed-width numbers are little endian, u is an unsigned varint, and "bytes" is a
// varint length followed by that many bytes.
//
//	frame     kind(1) stamp(8) count(u) item...
//	hello     bytes                                     (count is 1)
//	request   size(u) verb(1) present(u) id(u) field...
//	response  size(u) code(1) present(u) id(u) field...
//	op        present(1) field...
//
// Stamp and leaving frames have no items. size is the length of the rest of the item. present is a
// bitmap of the fields that follow, in bit order; absent fields are zero. Empty byte strings are
// omitted, so nil and empty are the same on the wire and both decode to nil.
//
//	bit  request                       response                  op
//	  0  key bytes                     timestamp 8               key bytes
//	  1  u, u (see below)              value bytes               value bytes
//	  2  identity (see below)          found (no field)          expected bytes
//	  3  value bytes                   more (no field)           expected version 8
//	  4  timestamp 8                   rows                      expect 1
//	  5  flags 1                       resume key bytes          delete (no field)
//	  6  limit u                       leader u
//	  7  end bytes                     maybe applied (no field)
//	  8  expect 1                      retry after millis u
//	  9  expected bytes                count u
//	 10  expected version 8            descriptors
//	 11  ops                           message bytes
//	 12  anchor bytes                  operation u
//	 13  checks                        instant 8
//	 14  ticket 8                      expiry u
//	 15  others                        row expiries
//	 16  lifetime u                    row marks
//	 17  op lifetimes                  quiet (no field)
//	 18  op adds                       cluster version u
//	 19  op issue times                waits: queue u, lock u
//	 20  epoch 8
//	 21  exceeds quota (no field)
//	 22  since 8
//	 23  age 8
//	 24  delimiter
//
//	identity     client(8) sequence(u) operation(u) floor(8)
//	ops          count(u) op...
//	checks       count(u), each key bytes, end bytes
//	others       count(u), each bytes
//	rows         count(u), each key bytes, value bytes, version(8)
//	descriptors  count(u), each bytes
//	delimiter    bytes, offset(u), flags(1)
//
// Op lifetimes, op issue times and row expiries are one u for each op or row, and are omitted if
// all are 0. So are row marks, which are one byte for each row. A request with ops has their marks
// as its expected bytes, in the same form; see marks.go.
//
// Request bit 1 has two numbers: 0, and Request.ResponseLimit. Any other first number counts as an
// unknown field.
//
// Frequent fields have the low bits, so the bitmap of a get or put fits into one byte.
//
// A new field takes the next unused bit. A request with unknown bits decodes with verb 0, so that
// it fails instead of running without the new field. Unknown fields in a response are ignored. In
// both cases size allows skipping them. An op has no size, so extending ops requires a new request
// field. Items must fill their size exactly, and frames their length.
//
// Frames are limited by MaxFrameBytes, MaxFrameItems and DecodeFrame's memory budget. Senders use
// Request.Size and Response.Size to split them.

// MaxFrameItems bounds the requests or responses in one frame. Senders split frames at this limit
// and at MaxFrameBytes.
const MaxFrameItems = 1 << 16

// FrameOverhead is an upper bound on the size of a frame header.
const FrameOverhead = 1 + 8 + binary.MaxVarintLen64

const (
	reqKey   = 1 << iota
	reqRoute // carries ResponseLimit; see the frame format above
	reqIdentity
	reqValue
	reqTimestamp
	reqFlags
	reqLimit
	reqEnd
	reqExpect
	reqExpected
	reqExpectedVersion
	reqOps
	reqAnchor
	reqChecks
	reqTicket
	reqOthers
	reqLifetime
	reqOpLifetimes
	reqOpAdds
	reqOpIssued
	reqEpoch
	reqExceedsQuota
	reqSince
	reqAge
	reqDelimiter

	reqKnown = 1<<iota - 1
)

const (
	respTimestamp = 1 << iota
	respValue
	respFound
	respMore
	respRows
	respResumeKey
	respLeader
	respMaybeApplied
	respRetryAfter
	respCount
	respDescriptors
	respMessage
	respOperation
	respInstant
	respExpiry
	respRowExpiries
	respRowMarks
	respQuiet
	respClusterVersion
	respWaits

	respKnown = 1<<iota - 1
)

const (
	opKey = 1 << iota
	opValue
	opExpected
	opExpectedVersion
	opExpect
	opDelete

	opKnown = 1<<iota - 1
)

// Size returns the exact length of the encoded frame.
func (f *Frame) Size() int {
	n := 1 + 8
	switch f.Kind {
	case FrameHello:
		n += 1 + bytesLen(f.Hello)
	case FrameRequests:
		n += uvarintLen(uint64(len(f.Requests)))
		for i := range f.Requests {
			n += f.Requests[i].Size()
		}
	case FrameResponses:
		n += uvarintLen(uint64(len(f.Responses)))
		for i := range f.Responses {
			n += f.Responses[i].Size()
		}
	default:
		n++
	}
	return n
}

// AppendTo appends the encoded frame to dst and returns the extended slice. It does not allocate if
// dst has Size bytes of spare capacity. Only the items that match f.Kind are written.
func (f *Frame) AppendTo(dst []byte) []byte {
	switch f.Kind {
	case FrameHello:
		return AppendHello(dst, f.Stamp, f.Hello)
	case FrameRequests:
		return AppendRequests(dst, f.Stamp, f.Requests)
	case FrameResponses:
		return AppendResponses(dst, f.Stamp, f.Responses)
	default:
		return AppendFrameHeader(dst, f.Kind, f.Stamp, 0)
	}
}

// AppendHello appends a whole Hello frame; hello is a marshalled metapb.Hello.
func AppendHello(dst []byte, stamp hlc.Timestamp, hello []byte) []byte {
	return appendBytes(AppendFrameHeader(dst, FrameHello, stamp, 1), hello)
}

// AppendStamp appends a frame that carries only a clock stamp.
func AppendStamp(dst []byte, stamp hlc.Timestamp) []byte {
	return AppendFrameHeader(dst, FrameStamp, stamp, 0)
}

// AppendRequests appends a whole frame of requests.
func AppendRequests(dst []byte, stamp hlc.Timestamp, requests []Request) []byte {
	dst = AppendFrameHeader(dst, FrameRequests, stamp, len(requests))
	for i := range requests {
		dst = AppendRequest(dst, &requests[i])
	}
	return dst
}

// AppendResponses appends a whole frame of responses.
func AppendResponses(dst []byte, stamp hlc.Timestamp, responses []Response) []byte {
	dst = AppendFrameHeader(dst, FrameResponses, stamp, len(responses))
	for i := range responses {
		dst = AppendResponse(dst, &responses[i])
	}
	return dst
}

// AppendFrameHeader appends the header of a frame with count items, which the caller then appends
// with AppendRequest or AppendResponse. It is for senders whose items are not in one slice.
func AppendFrameHeader(dst []byte, kind FrameKind, stamp hlc.Timestamp, count int) []byte {
	dst = append(dst, byte(kind))
	dst = binary.LittleEndian.AppendUint64(dst, uint64(stamp))
	return binary.AppendUvarint(dst, uint64(count))
}

// Size returns the exact length of the encoded request.
func (r *Request) Size() int {
	n := r.bodySize()
	return uvarintLen(uint64(n)) + n
}

// Size returns the exact length of the encoded response.
func (r *Response) Size() int {
	n := r.bodySize()
	return uvarintLen(uint64(n)) + n
}

func appendBytes(dst, b []byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(b)))
	return append(dst, b...)
}

func appendFixed(dst []byte, t hlc.Timestamp) []byte {
	return binary.LittleEndian.AppendUint64(dst, uint64(t))
}

// uvarintLen returns the encoded length of x, at seven bits per byte.
func uvarintLen(x uint64) int { return (bits.Len64(x|1) + 6) / 7 }

func bytesLen(b []byte) int { return uvarintLen(uint64(len(b))) + len(b) }

// when returns bit if condition is true, and 0 otherwise.
func when(condition bool, bit uint64) uint64 {
	if condition {
		return bit
	}
	return 0
}

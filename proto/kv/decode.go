package kv

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"unsafe"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

// ErrMalformed means that the data is not a valid frame. The stream must be closed, because the
// start of the next frame is unknown.
var ErrMalformed = errors.New("malformed frame")

// ErrFrameTooLarge means that a frame exceeds MaxFrameBytes, MaxFrameItems or the memory limit for
// decoding.
var ErrFrameTooLarge = errors.New("frame too large")

// decodeSlack is how much decoding may allocate beyond twice the frame's length. Items are larger
// in memory than on the wire (about 270 bytes against about 40 for a get). The slack covers that
// for MaxFrameItems items, and is shared with rows and other lists.
const decodeSlack = 20 << 20

// Minimum encoded sizes, used to validate counts before allocating.
const (
	minItemBytes   = 4 // size, verb or code, present, id
	minOpBytes     = 1 // present
	minCheckBytes  = 1 + 1
	minRowBytes    = 1 + 1 + 8
	minStringBytes = 1
)

// DecodeFrame decodes data into f, reusing the capacity of f.Requests and f.Responses. Byte strings
// alias data, which must not be modified afterwards. For an invalid frame it returns ErrMalformed
// or ErrFrameTooLarge and leaves f without items. It allocates at most twice the length of data
// plus a constant.
func DecodeFrame(data []byte, f *Frame) error {
	*f = Frame{Requests: f.Requests[:0], Responses: f.Responses[:0]}
	if len(data) > MaxFrameBytes {
		return fmt.Errorf("%w: %d bytes, the limit is %d", ErrFrameTooLarge, len(data),
			MaxFrameBytes)
	}
	d := decoder{data: data, memory: 2*len(data) + decodeSlack}
	f.Kind = FrameKind(d.byte())
	f.Stamp = d.timestamp()
	count := d.uvarint()
	if count > MaxFrameItems {
		d.fail(ErrFrameTooLarge)
	}
	switch f.Kind {
	case FrameHello:
		f.Hello = d.bytes()
		d.check(count == 1)
	case FrameRequests:
		f.Requests = d.requests(f.Requests, count)
	case FrameResponses:
		f.Responses = d.responses(f.Responses, count)
	case FrameStamp, FrameLeaving:
		d.check(count == 0)
	default:
		d.check(false)
	}
	d.check(len(d.data) == 0)
	if d.err != nil {
		f.Hello, f.Requests, f.Responses = nil, f.Requests[:0], f.Responses[:0]
		return fmt.Errorf("decode frame (%d bytes, kind %d, %d bytes left unread): %w",
			len(data), f.Kind, len(d.data), d.err)
	}
	return nil
}

// decoder reads from data. After an error, all reads return zero values.
type decoder struct {
	data   []byte
	memory int // bytes that may still be allocated
	err    error
}

func (d *decoder) fail(err error) {
	if d.err == nil {
		d.err = err
	}
}

func (d *decoder) check(ok bool) {
	if !ok {
		d.fail(ErrMalformed)
	}
}

func (d *decoder) byte() byte {
	if d.err != nil || len(d.data) < 1 {
		d.fail(ErrMalformed)
		return 0
	}
	b := d.data[0]
	d.data = d.data[1:]
	return b
}

func (d *decoder) fixed() uint64 {
	if d.err != nil || len(d.data) < 8 {
		d.fail(ErrMalformed)
		return 0
	}
	x := binary.LittleEndian.Uint64(d.data)
	d.data = d.data[8:]
	return x
}

func (d *decoder) timestamp() hlc.Timestamp { return hlc.Timestamp(d.fixed()) }

func (d *decoder) uvarint() uint64 {
	if d.err != nil {
		return 0
	}
	if len(d.data) > 0 && d.data[0] < 0x80 { // fast path: most varints are one byte
		x := d.data[0]
		d.data = d.data[1:]
		return uint64(x)
	}
	x, n := binary.Uvarint(d.data)
	if n <= 0 {
		d.fail(ErrMalformed)
		return 0
	}
	d.data = d.data[n:]
	return x
}

func (d *decoder) uvarint32() uint32 {
	x := d.uvarint()
	d.check(x <= math.MaxUint32)
	return uint32(x)
}

// bytes returns a slice that aliases data, or nil if it is empty.
func (d *decoder) bytes() []byte {
	n := d.uvarint()
	if d.err != nil || n > uint64(len(d.data)) {
		d.fail(ErrMalformed)
		return nil
	}
	if n == 0 {
		return nil
	}
	b := d.data[:n:n]
	d.data = d.data[n:]
	return b
}

// reserve reports whether count elements, each at least wire bytes encoded and size bytes in
// memory, fit into the remaining input and the memory budget.
func (d *decoder) reserve(count uint64, wire int, size uintptr) bool {
	if d.err != nil || count > uint64(len(d.data)/wire) {
		d.fail(ErrMalformed)
		return false
	}
	d.memory -= int(count) * int(size)
	if d.memory < 0 {
		d.fail(ErrFrameTooLarge)
		return false
	}
	return true
}

// item restricts the decoder to the next item, and returns the input after it.
func (d *decoder) item() (rest []byte) {
	body := d.bytes()
	rest = d.data
	d.data = body
	return rest
}

func (d *decoder) requests(into []Request, count uint64) []Request {
	if uint64(cap(into)) < count {
		if !d.reserve(count, minItemBytes, unsafe.Sizeof(Request{})) {
			return into
		}
		into = make([]Request, 0, count)
	}
	for range count {
		if d.err != nil {
			break
		}
		rest := d.item()
		into = append(into, Request{})
		if unknown := d.request(&into[len(into)-1]); unknown {
			d.data = nil
		}
		d.check(len(d.data) == 0)
		if d.err == nil {
			d.data = rest
		}
	}
	return into
}

// request decodes a request body and reports whether it has unknown fields. If so, it clears the
// verb.
func (d *decoder) request(r *Request) (unknown bool) {
	r.Verb = Verb(d.byte())
	p := d.uvarint()
	r.ID = d.uvarint()
	if p&reqKey != 0 {
		r.Key = d.bytes()
	}
	if p&reqRoute != 0 {
		if d.uvarint() != 0 {
			r.Verb = 0
			return true
		}
		r.ResponseLimit = uint32(min(d.uvarint(), math.MaxUint32))
	}
	if p&reqIdentity != 0 {
		r.Identity.Client = d.fixed()
		r.Identity.Sequence = d.uvarint()
		r.Identity.Operation = d.uvarint32()
		r.Identity.Floor = d.timestamp()
	}
	if p&reqValue != 0 {
		r.Value = d.bytes()
	}
	if p&reqTimestamp != 0 {
		r.Timestamp = d.timestamp()
	}
	if p&reqFlags != 0 {
		r.Flags = d.byte()
	}
	if p&reqLimit != 0 {
		r.Limit = d.uvarint32()
	}
	return p >= reqEnd && d.rareFields(r, p)
}

// rareFields continues request with the fields that gets and plain puts do not have.
func (d *decoder) rareFields(r *Request, p uint64) (unknown bool) {
	if p&reqEnd != 0 {
		r.End = d.bytes()
	}
	if p&reqExpect != 0 {
		r.Expect = Expect(d.byte())
	}
	if p&reqExpected != 0 {
		r.Expected = d.bytes()
	}
	if p&reqExpectedVersion != 0 {
		r.ExpectedVersion = d.timestamp()
	}
	if p&reqOps != 0 {
		r.Ops = d.ops()
		r.takeOpMarks()
	}
	if p&reqAnchor != 0 {
		r.Anchor = d.bytes()
	}
	if p&reqChecks != 0 {
		r.Checks = d.checks()
	}
	if p&reqTicket != 0 {
		r.Ticket = d.fixed()
	}
	if p&reqOthers != 0 {
		r.Others = d.list()
	}
	if p&reqLifetime != 0 {
		r.Lifetime = Lifetime(d.uvarint())
	}
	if p&reqOpLifetimes != 0 {
		for i := range r.Ops {
			r.Ops[i].Lifetime = Lifetime(d.uvarint())
		}
	}
	if p&reqOpAdds != 0 {
		for i := range r.Ops {
			r.Ops[i].Add = d.byte() != 0
		}
	}
	if p&reqOpIssued != 0 {
		for i := range r.Ops {
			r.Ops[i].Issued = hlc.Timestamp(d.uvarint())
		}
	}
	if p&reqEpoch != 0 {
		r.Epoch = d.fixed()
	}
	r.ExceedsQuota = p&reqExceedsQuota != 0
	if p&reqSince != 0 {
		r.Since = d.timestamp()
	}
	if p&reqAge != 0 {
		r.Age = d.timestamp()
	}
	if p&reqDelimiter != 0 {
		r.Delimiter = d.delimiter()
	}
	if p&^uint64(reqKnown) != 0 {
		r.Verb = 0
		return true
	}
	return false
}

func (d *decoder) ops() []Op {
	count := d.uvarint()
	if !d.reserve(count, minOpBytes, unsafe.Sizeof(Op{})) || count == 0 {
		return nil
	}
	ops := make([]Op, count)
	for i := range ops {
		o := &ops[i]
		p := d.byte()
		d.check(p&^byte(opKnown) == 0)
		if p&opKey != 0 {
			o.Key = d.bytes()
		}
		if p&opValue != 0 {
			o.Value = d.bytes()
		}
		if p&opExpected != 0 {
			o.Expected = d.bytes()
		}
		if p&opExpectedVersion != 0 {
			o.ExpectedVersion = d.timestamp()
		}
		if p&opExpect != 0 {
			o.Expect = Expect(d.byte())
		}
		o.Delete = p&opDelete != 0
	}
	return ops
}

func (d *decoder) checks() []Check {
	count := d.uvarint()
	if !d.reserve(count, minCheckBytes, unsafe.Sizeof(Check{})) || count == 0 {
		return nil
	}
	checks := make([]Check, count)
	for i := range checks {
		checks[i] = Check{Key: d.bytes(), End: d.bytes()}
	}
	return checks
}

func (d *decoder) responses(into []Response, count uint64) []Response {
	if uint64(cap(into)) < count {
		if !d.reserve(count, minItemBytes, unsafe.Sizeof(Response{})) {
			return into
		}
		into = make([]Response, 0, count)
	}
	for range count {
		if d.err != nil {
			break
		}
		rest := d.item()
		into = append(into, Response{})
		if unknown := d.response(&into[len(into)-1]); unknown {
			d.data = nil
		}
		d.check(len(d.data) == 0)
		if d.err == nil {
			d.data = rest
		}
	}
	return into
}

// response decodes a response body and reports whether it has unknown fields, which it ignores.
func (d *decoder) response(r *Response) (unknown bool) {
	r.Code = Code(d.byte())
	p := d.uvarint()
	r.ID = d.uvarint()
	if p&respTimestamp != 0 {
		r.Timestamp = d.timestamp()
	}
	if p&respValue != 0 {
		r.Value = d.bytes()
	}
	r.Found = p&respFound != 0
	r.More = p&respMore != 0
	if p < respRows {
		return false
	}
	if p&respRows != 0 {
		r.Rows = d.rows()
	}
	if p&respResumeKey != 0 {
		r.ResumeKey = d.bytes()
	}
	if p&respLeader != 0 {
		r.Leader = ids.NodeID(d.uvarint())
	}
	r.MaybeApplied = p&respMaybeApplied != 0
	if p&respRetryAfter != 0 {
		r.RetryAfterMillis = d.uvarint32()
	}
	if p&respCount != 0 {
		r.Count = d.uvarint32()
	}
	if p&respDescriptors != 0 {
		r.Descriptors = d.list()
	}
	if p&respMessage != 0 {
		b := d.bytes()
		d.memory -= len(b)
		r.Message = string(b)
	}
	if p&respOperation != 0 {
		r.Operation = d.uvarint32()
	}
	if p&respInstant != 0 {
		r.Instant = d.timestamp()
	}
	if p&respExpiry != 0 {
		r.Expiry = int64(d.uvarint())
	}
	if p&respRowExpiries != 0 {
		for i := range r.Rows {
			r.Rows[i].Expiry = int64(d.uvarint())
		}
	}
	if p&respRowMarks != 0 {
		for i := range r.Rows {
			r.Rows[i].Marks = rows.Marks(d.byte()) & rows.AllMarks
		}
	}
	r.Quiet = p&respQuiet != 0
	if p&respClusterVersion != 0 {
		r.ClusterVersion = d.uvarint32()
	}
	if p&respWaits != 0 {
		r.Waits = Waits{QueueMicros: d.uvarint32(), LockMicros: d.uvarint32()}
	}
	return p&^uint64(respKnown) != 0
}

func (d *decoder) rows() []KeyValue {
	count := d.uvarint()
	if !d.reserve(count, minRowBytes, unsafe.Sizeof(KeyValue{})) || count == 0 {
		return nil
	}
	rows := make([]KeyValue, count)
	for i := range rows {
		rows[i].Key = d.bytes()
		rows[i].Value = d.bytes()
		rows[i].Version = d.timestamp()
	}
	return rows
}

// list reads a list of byte strings.
func (d *decoder) list() [][]byte {
	count := d.uvarint()
	if !d.reserve(count, minStringBytes, unsafe.Sizeof([]byte(nil))) || count == 0 {
		return nil
	}
	list := make([][]byte, count)
	for i := range list {
		list[i] = d.bytes()
	}
	return list
}

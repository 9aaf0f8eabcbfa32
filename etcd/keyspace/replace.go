package keyspace

import (
	"bytes"
	"encoding/binary"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/flotilla-kv/flotilla/ranges/procedure"
)

// This file replaces the contents of a keyspace that is in use. It is an import (import.go) that
// starts from the existing rows instead of an empty keyspace, and writes only the difference.
// Rewriting every row would double the keyspace's size, because history counts toward its quota.
//
// Each page makes one span of key and lease rows equal to the page's rows, and updates the name and
// attachment rows of those keys in the same procedure. The derived rows are therefore consistent
// after every step, pages may run in any order, and an interrupted replacement is resumed by
// sending all pages again. Nothing else changes a keyspace while Head.Loading is set: clients are
// rejected, and leases do not expire.

// Limits of the work in one request. They keep its log entry small, and its latch brief.
const (
	replaceDeleteBytes = 1 << 20
	replaceReadBytes   = 16 << 20
	// rowOverhead approximates the cost of writing a row, so that short keys are limited too.
	rowOverhead = 64
)

// Page holds all key and lease rows of a span. Its keys are relative: they omit the head.
type Page struct {
	// Start and End lie within the span that ContentSpan returns.
	Start, End []byte
	Rows       []procedure.Row // in key order
}

// ContentSpan returns the relative span of the key rows and the lease rows, which follow them. All
// other rows of a keyspace, except its head, can be derived from these.
func ContentSpan() (start, end []byte) { return []byte{tagKey}, []byte{tagLease + 1} }

// Difference counts the keys that a page changed, or would change. Leases are not counted.
type Difference struct {
	Written, Deleted, Unchanged int64
	// Resume is the start of the part of the page that was not processed. It is empty if there is
	// none.
	Resume []byte
}

// BeginReplace returns the request that starts an import with the given ID and keeps the existing
// rows. It takes over from any import in progress. FinishImport completes it.
func BeginReplace(id uint64) []byte { return encodeAs(kindBeginReplace, wrapperspb.UInt64(id)) }

// Replace returns the request that makes the page's span equal to the page. Sent as a query, it
// only computes the difference, and ignores the ID. DecodeDifference decodes the response.
func (p *Page) Replace(id uint64) []byte {
	size := 1 + 3*binary.MaxVarintLen64 + len(p.Start) + len(p.End)
	for i := range p.Rows {
		size += 2*binary.MaxVarintLen32 + len(p.Rows[i].Key) + len(p.Rows[i].Value)
	}
	b := binary.AppendUvarint(append(make([]byte, 0, size), kindReplace), id)
	b = appendBytes(appendBytes(b, p.Start), p.End)
	for i := range p.Rows {
		b = appendBytes(appendBytes(b, p.Rows[i].Key), p.Rows[i].Value)
	}
	return b
}

func appendBytes(b, field []byte) []byte {
	return append(binary.AppendUvarint(b, uint64(len(field))), field...)
}

// bytes reads a length-prefixed field.
func (d *decoder) bytes() []byte {
	n := d.next()
	if n > uint64(len(d.data)) || d.data == nil {
		d.data = nil
		return nil
	}
	field := d.data[:n:n]
	d.data = d.data[n:]
	return field
}

// decodePage decodes and validates the request that Page.Replace returns, without its kind.
func decodePage(request []byte) (id uint64, p *Page, err error) {
	d := decoder{request}
	id = d.next()
	p = &Page{Start: d.bytes(), End: d.bytes()}
	first, last := ContentSpan()
	if d.data == nil || bytes.Compare(p.Start, first) < 0 || bytes.Compare(p.End, last) > 0 ||
		bytes.Compare(p.Start, p.End) >= 0 {
		return 0, nil, errMalformed
	}
	var previous []byte
	for len(d.data) > 0 {
		r := procedure.Row{Key: d.bytes(), Value: d.bytes()}
		if d.data == nil || bytes.Compare(r.Key, previous) <= 0 ||
			bytes.Compare(r.Key, p.Start) < 0 || bytes.Compare(r.Key, p.End) >= 0 {
			return 0, nil, errMalformed
		}
		if _, err := DecodeContent(r.Key, r.Value); err != nil {
			return 0, nil, err
		}
		p.Rows, previous = append(p.Rows, r), r.Key
	}
	return id, p, nil
}

func (d *Difference) encode() proto.Message {
	var b []byte
	for _, n := range [...]int64{d.Written, d.Deleted, d.Unchanged} {
		b = binary.AppendUvarint(b, uint64(n))
	}
	return wrapperspb.Bytes(appendBytes(b, d.Resume))
}

// DecodeDifference decodes the response to Page.Replace.
func DecodeDifference(response *wrapperspb.BytesValue) (Difference, error) {
	d := decoder{response.GetValue()}
	diff := Difference{
		Written: int64(d.next()), Deleted: int64(d.next()), Unchanged: int64(d.next()),
		Resume: d.bytes(),
	}
	if d.data == nil {
		return Difference{}, errMalformed
	}
	return diff, nil
}

func (x *txn) beginReplace(id uint64) proto.Message {
	if id == 0 {
		x.fail(codeImportConflict)
		return nil
	}
	x.now.Loading = id
	return x.now.settings()
}

func (x *txn) replace(id uint64, p *Page) proto.Message {
	if x.now.Loading == 0 || x.now.Loading != id {
		x.fail(codeImportConflict)
		return nil
	}
	return x.merge(p)
}

// compare computes the difference that a page would make, and discards the writes.
func (q *query) compare(p *Page) proto.Message {
	x := &txn{statement: &statement{head: q.head}, rows: q.past.At(q.past.Now())}
	m := x.merge(p)
	q.code = x.code
	return m
}

// merge walks the existing rows of a page's span beside the page's rows.
func (x *txn) merge(p *Page) proto.Message {
	var diff Difference
	wanted, read, deleted := p.Rows, 0, 0
	from, to := row(x.head, p.Start[0], p.Start[1:]), row(x.head, p.End[0], p.End[1:])
	x.rows.Scan(from, to, len(wanted)+1, func(key, value []byte) bool {
		key = key[len(x.head):]
		for ; len(wanted) > 0 && bytes.Compare(wanted[0].Key, key) < 0; wanted = wanted[1:] {
			x.replaceRow(wanted[0].Key, nil, wanted[0].Value, &diff)
		}
		if read >= replaceReadBytes || deleted >= replaceDeleteBytes {
			diff.Resume, wanted = bytes.Clone(key), nil
			return false
		}
		read += len(key) + len(value)
		var next []byte
		if len(wanted) > 0 && bytes.Equal(wanted[0].Key, key) {
			next, wanted = wanted[0].Value, wanted[1:]
		} else {
			deleted += rowsPerKey * (rowOverhead + len(x.head) + len(key))
		}
		x.replaceRow(key, value, next, &diff)
		return x.code == codeOK
	})
	for _, r := range wanted {
		x.replaceRow(r.Key, nil, r.Value, &diff)
	}
	return diff.encode()
}

// replaceRow changes a key or lease row from old to next. nil stands for a missing row.
func (x *txn) replaceRow(relative, old, next []byte, diff *Difference) {
	key := relative[1:]
	if relative[0] == tagLease {
		// An unchanged lease is written too, which restarts its TTL.
		x.write(procedure.Row{Key: row(x.head, tagLease, key), Value: next, Delete: next == nil})
		return
	}
	switch {
	case next == nil:
		diff.Deleted++
	case bytes.Equal(old, next):
		diff.Unchanged++
		return
	default:
		diff.Written++
	}
	x.write(procedure.Row{Key: KeyRow(x.head, key), Value: next, Delete: next == nil})
	if old == nil || next == nil {
		x.write(procedure.Row{Key: nameRow(x.head, key), Delete: next == nil})
	}
	x.attach(key, x.leaseOf(old), x.leaseOf(next))
}

// leaseOf returns the lease in the value of a key row, or 0 if the row is missing.
func (x *txn) leaseOf(value []byte) int64 {
	if value == nil {
		return 0
	}
	return x.decode(nil, value).GetLease()
}

package keyspace

import (
	"bytes"
	"cmp"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/ranges/procedure"
)

// txn is one execution of a request: its buffered writes on top of the existing rows.
type txn struct {
	*statement
	writeBuffer
	rows     procedure.Rows
	before   Head
	now      Head   // the head after the request
	changed  bool   // a key changed, so the revision was incremented
	outcomes []bool // comparison result of each nested transaction that will run
	again    bool   // only partly done; the request must be repeated
	code     errorCode

	responseBytes int   // see addToResponse
	putBytes      int64 // keys and values of the request's puts so far
}

// fail aborts the request, so that nothing is written. The first error wins.
func (x *txn) fail(f errorCode) {
	if x.code == codeOK {
		x.code = f
	}
}

func (x *txn) header() *pb.ResponseHeader { return &pb.ResponseHeader{Revision: x.now.Revision} }

// change returns the revision for the request's writes. The first call increments the revision.
func (x *txn) change() int64 {
	if !x.changed {
		x.changed = true
		x.now.Revision++
	}
	return x.now.Revision
}

// get reads a row, including the request's own writes.
func (x *txn) get(key []byte) ([]byte, bool) {
	if i, own := x.own.Get(key); own {
		return x.written[i].Value, !x.written[i].Delete
	}
	return x.rows.Get(key)
}

func (x *txn) key(key []byte) *mvccpb.KeyValue {
	value, found := x.get(KeyRow(x.head, key))
	if !found {
		return nil
	}
	return x.decode(key, value)
}

func (x *txn) decode(key, value []byte) *mvccpb.KeyValue {
	kv, err := Decode(key, value)
	if err != nil {
		x.fail(codeCorrupt)
		return nil
	}
	return kv
}

// each visits the keys in [key, end) in order, including the request's own writes, until visit
// returns false or the request fails. The rules of procedure.Rows.Visit apply.
func (x *txn) each(key, end []byte, visit func(*mvccpb.KeyValue) bool) {
	if len(end) == 0 {
		if kv := x.key(key); kv != nil {
			visit(kv)
		}
		return
	}
	from, to := KeyRows(x.head, key, end)
	if bytes.Compare(from, to) >= 0 {
		return
	}
	more := true
	see := func(row, value []byte) {
		if more {
			kv := x.decode(row[len(x.head)+1:], value)
			more = x.code == codeOK && visit(kv) && x.code == codeOK
		}
	}
	next, last := x.ownSpan(from, to)
	seeOwnBefore := func(row []byte) {
		for ; more && next < last; next++ {
			own := x.ownAt(next)
			if bytes.Compare(own.Key, row) >= 0 {
				return
			}
			see(own.Key, own.Value)
		}
	}
	x.rows.Visit(from, to, func(row, value []byte) bool {
		seeOwnBefore(row)
		if _, replaced := x.own.Get(row); !replaced {
			see(row, value)
		}
		return more
	})
	seeOwnBefore(to)
}

// selectRange reads a range, and fails the request if the response has no room for it.
func (x *txn) selectRange(r *pb.RangeRequest) *pb.RangeResponse {
	limit, refusal := x.limit()
	room := limit - x.responseBytes
	if r.Limit > 0 {
		room += 2 * MaxResponseBytes // Selection buffers more than it returns
	}
	s, seen, whole := Selection{Range: r}, int64(0), true
	x.each(r.Key, r.RangeEnd, func(kv *mvccpb.KeyValue) bool {
		seen++
		if whole = s.Add(kv); s.bytes > room {
			x.fail(refusal)
		}
		return whole
	})
	if !whole && len(r.RangeEnd) > 0 && x.code == codeOK {
		seen = x.count(r.Key, r.RangeEnd)
	}
	return s.Response(seen)
}

// addToResponse accounts for a key, and fails the request if the response is too large.
func (x *txn) addToResponse(kv *mvccpb.KeyValue) {
	n := len(kv.Key) + len(kv.Value)
	if x.held != nil {
		n += keyValueBytes // or short keys would take many times the limit in memory
	}
	limit, refusal := x.limit()
	if x.responseBytes += n; x.responseBytes > limit {
		x.fail(refusal)
	}
}

// checkWritten fails the request if its rows do not fit into one log entry.
func (x *txn) checkWritten() {
	if x.writtenBytes > maxWriteBytes {
		x.fail(codeWriteTooLarge)
	}
}

// full reports whether the quota or the NOSPACE alarm forbids new data.
func (x *txn) full() bool {
	quota := cmp.Or(x.now.Quota, x.quota)
	return quota > 0 && x.rows.Size()+x.putBytes > quota || x.now.Full
}

func (x *txn) put(r *pb.PutRequest) proto.Message {
	if x.putBytes += int64(len(r.Key) + len(r.Value)); x.full() {
		x.fail(codeNoSpace)
		return nil
	}
	if r.Lease != 0 {
		if value, _ := x.get(LeaseRow(x.head, r.Lease)); !isLive(value) {
			x.fail(codeLeaseNotFound)
			return nil
		}
	}
	old := x.key(r.Key)
	kv := &mvccpb.KeyValue{Key: r.Key, Value: r.Value, Lease: r.Lease}
	if r.IgnoreValue || r.IgnoreLease {
		if old == nil {
			x.fail(codeKeyNotFound)
			return nil
		}
		if r.IgnoreValue {
			kv.Value = old.Value
		}
		if r.IgnoreLease {
			kv.Lease = old.Lease
		}
	}
	kv.ModRevision = x.change()
	kv.CreateRevision, kv.Version = kv.ModRevision, 1
	lease := int64(0)
	if old != nil {
		kv.CreateRevision, kv.Version, lease = old.CreateRevision, old.Version+1, old.Lease
	}
	if old == nil {
		x.write(procedure.Row{Key: nameRow(x.head, r.Key)})
	}
	x.attach(r.Key, lease, kv.Lease)
	x.write(procedure.Row{Key: KeyRow(x.head, r.Key), Value: encode(kv)})
	resp := &pb.PutResponse{Header: x.header()}
	if r.PrevKv {
		resp.PrevKv = old
	}
	return resp
}

// attach moves a key from one lease to another. 0 means no lease.
func (x *txn) attach(key []byte, from, to int64) {
	if from == to {
		return
	}
	if from != 0 {
		x.write(procedure.Row{Key: attachedRow(x.head, from, key), Delete: true})
	}
	if to != 0 {
		x.write(procedure.Row{Key: attachedRow(x.head, to, key)})
	}
}

func (x *txn) deleteRange(r *pb.DeleteRangeRequest) proto.Message {
	var list []*mvccpb.KeyValue
	size := 0
	x.each(r.Key, r.RangeEnd, func(kv *mvccpb.KeyValue) bool {
		if r.PrevKv {
			x.addToResponse(kv)
		} else {
			kv.Value = nil
		}
		list = append(list, detach(kv))
		if size += x.removalBytes(kv); size > maxWriteBytes {
			x.fail(codeWriteTooLarge)
		}
		return true
	})
	if x.code != codeOK {
		return nil
	}
	x.remove(list...)
	resp := &pb.DeleteRangeResponse{Header: x.header(), Deleted: int64(len(list))}
	if r.PrevKv {
		resp.PrevKvs = list
	}
	return resp
}

// removalBytes returns the size of the rows that remove writes.
func (x *txn) removalBytes(kv *mvccpb.KeyValue) int {
	each := len(x.head) + 1 + len(kv.Key) + procedure.RowOverhead
	if kv.Lease == 0 {
		return (rowsPerKey - 1) * each
	}
	return rowsPerKey*each + idLen
}

// remove deletes keys. Like add, it groups the rows by kind.
func (x *txn) remove(list ...*mvccpb.KeyValue) {
	x.grow(rowsPerKey * len(list))
	for _, kv := range list {
		x.change()
		x.attach(kv.Key, kv.Lease, 0)
	}
	for _, kv := range list {
		x.write(procedure.Row{Key: KeyRow(x.head, kv.Key), Delete: true})
	}
	for _, kv := range list {
		x.write(procedure.Row{Key: nameRow(x.head, kv.Key), Delete: true})
	}
}

// decide evaluates the comparisons of a transaction and of the nested ones that will run. As in
// etcd, this happens before any write.
func (x *txn) decide(r *pb.TxnRequest) {
	holds := x.evalCompares(r.Compare)
	x.outcomes = append(x.outcomes, holds)
	for _, op := range branch(r, holds) {
		if t := op.GetRequestTxn(); t != nil {
			x.decide(t)
		}
	}
}

func branch(r *pb.TxnRequest, holds bool) []*pb.RequestOp {
	if holds {
		return r.Success
	}
	return r.Failure
}

func puts(op *pb.RequestOp) bool { return op.GetRequestPut() != nil }

func (x *txn) txn(r *pb.TxnRequest) proto.Message {
	if x.outcomes == nil {
		if x.now.Full && slices.ContainsFunc(slices.Concat(r.Success, r.Failure), puts) {
			x.fail(codeNoSpace) // regardless of the comparisons, as in etcd
			return nil
		}
		x.decide(r)
	}
	resp := &pb.TxnResponse{Succeeded: x.outcomes[0]}
	x.outcomes = x.outcomes[1:]
	list := branch(r, resp.Succeeded)
	for _, op := range list {
		out := &pb.ResponseOp{}
		switch op := op.Request.(type) {
		case *pb.RequestOp_RequestRange:
			m, _ := x.read(op.RequestRange).(*pb.RangeResponse)
			out.Response = &pb.ResponseOp_ResponseRange{ResponseRange: m}
		case *pb.RequestOp_RequestPut:
			m, _ := x.put(op.RequestPut).(*pb.PutResponse)
			out.Response = &pb.ResponseOp_ResponsePut{ResponsePut: m}
		case *pb.RequestOp_RequestDeleteRange:
			m, _ := x.deleteRange(op.RequestDeleteRange).(*pb.DeleteRangeResponse)
			out.Response = &pb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: m}
		case *pb.RequestOp_RequestTxn:
			m, _ := x.txn(op.RequestTxn).(*pb.TxnResponse)
			if m != nil {
				m.Header = &pb.ResponseHeader{} // etcd also leaves it empty
			}
			out.Response = &pb.ResponseOp_ResponseTxn{ResponseTxn: m}
		}
		if x.checkWritten(); x.code != codeOK {
			return nil
		}
		resp.Responses = append(resp.Responses, out)
	}
	resp.Header = x.header()
	return resp
}

// read runs a range request inside a transaction.
func (x *txn) read(r *pb.RangeRequest) proto.Message {
	// In a transaction, and only there, etcd compares a negative revision with the compaction
	// revision, which is initially -1.
	if r.Revision < 0 && r.Revision < cmp.Or(x.before.Compacted, -1) {
		x.fail(codeCompacted)
		return nil
	}
	var resp *pb.RangeResponse
	if r.Revision > 0 && (x.changed || r.Revision != x.before.Revision) {
		old, f := rowsAt(x.rows.Past(), x.head, x.before, r.Revision)
		if f != codeOK {
			x.fail(f)
			return nil
		}
		past := &txn{statement: x.statement, rows: old, responseBytes: x.responseBytes}
		resp = past.selectRange(r)
		x.fail(past.code)
	} else {
		resp = x.selectRange(r)
	}
	for _, kv := range resp.Kvs {
		x.addToResponse(kv)
	}
	resp.Header = x.header()
	return resp
}

func (x *txn) evalCompares(list []*pb.Compare) bool {
	for _, c := range list {
		// A missing key fails value comparisons, and has zero for all other fields.
		holds := c.Target != pb.Compare_VALUE && compares(c, &mvccpb.KeyValue{})
		x.each(c.Key, c.RangeEnd, func(kv *mvccpb.KeyValue) bool {
			holds = compares(c, kv)
			return holds
		})
		if !holds {
			return false
		}
	}
	return true
}

func compares(c *pb.Compare, kv *mvccpb.KeyValue) bool {
	d := 0
	switch c.Target {
	case pb.Compare_VERSION:
		d = cmp.Compare(kv.Version, c.GetVersion())
	case pb.Compare_CREATE:
		d = cmp.Compare(kv.CreateRevision, c.GetCreateRevision())
	case pb.Compare_MOD:
		d = cmp.Compare(kv.ModRevision, c.GetModRevision())
	case pb.Compare_VALUE:
		d = bytes.Compare(kv.Value, c.GetValue())
	case pb.Compare_LEASE:
		d = cmp.Compare(kv.Lease, c.GetLease())
	}
	switch c.Result {
	case pb.Compare_EQUAL:
		return d == 0
	case pb.Compare_NOT_EQUAL:
		return d != 0
	case pb.Compare_GREATER:
		return d > 0
	case pb.Compare_LESS:
		return d < 0
	}
	return true
}

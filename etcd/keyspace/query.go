package keyspace

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"math"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/procedure"
)

// PageBytes bounds the keys and values in one response, unless a single key is larger.
const PageBytes = 4 << 20

// pageReadBytes bounds the rows that one page reads, so that a page without values is quick too.
const pageReadBytes = 64 << 20

// historyBytes bounds the changes in one history response between nodes; the same limit applies
// separately to their previous values. It is small because an overloaded leader must still finish a
// page before the query times out, or the watcher would retry forever. A large response also delays
// the writes that share its stream.
const historyBytes = 1 << 20

// query holds the state of a read-only request.
type query struct {
	responder
	head   []byte
	past   procedure.Past
	now    Head
	counts *Counts
	code   errorCode
}

// Query implements procedure.Interpreter.
func (l Interpreter) Query(head, whole []byte, past procedure.Past) ([]byte, error) {
	responder, guarded := l.cutAllowLarge(whole)
	guard, request, err := cutGuard(guarded)
	if err != nil {
		return nil, err
	}
	switch request[0] {
	case kindTxn:
		return l.queryTxn(head, whole, past)
	case kindPart:
		return l.LargeResponses.part(request[1:]), nil
	}
	rows := past.At(past.Now())
	value, _ := rows.Get(head)
	now, err := DecodeHead(value)
	if err != nil {
		return nil, err
	}
	switch request[0] {
	case kindMigrationStatus:
		return queryMigration(head, now, past), nil
	case kindLastWrite: // every write replaces the head
		written, _ := past.Version(head, past.Now())
		return encodeResponse(codeOK, wrapperspb.UInt64(uint64(written))), nil
	}
	if kind := request[0]; now.Loading != 0 &&
		kind != kindStatus && kind != kindGet && kind != kindReplace && kind != kindAuth {
		return encodeResponse(codeImporting, nil), nil
	}
	if code := guard.check(request[0], rows, head, &now); code != codeOK {
		return encodeResponse(code, nil), nil
	}
	q := &query{responder: responder, head: head, past: past, now: now, counts: l.Counts}
	return l.answer(q, request)
}

func (l Interpreter) answer(q *query, request []byte) (_ []byte, err error) {
	read := func(m proto.Message) {
		if err == nil {
			err = proto.Unmarshal(request[1:], m)
		}
	}
	var m proto.Message
	switch request[0] {
	case kindRange:
		r := &pb.RangeRequest{}
		read(r)
		m = q.page(r)
	case kindStatus:
		m = q.status(l.Quota)
	case kindLeases:
		m = q.leases()
	case kindLease:
		r := &pb.LeaseTimeToLiveRequest{}
		read(r)
		m = q.lease(r)
	case kindHistory:
		r := &pb.WatchCreateRequest{}
		read(r)
		m = q.history(r)
	case kindBefore:
		r := &pb.WatchResponse{}
		read(r)
		m = q.previousValues(r)
	case kindHash:
		r := &pb.HashKVRequest{}
		read(r)
		m = q.hash(r)
	case kindGet:
		m = q.now.settings()
	case kindAuth:
		m = q.auth()
	case kindReplace:
		var p *Page
		if _, p, err = decodePage(request[1:]); err == nil {
			m = q.compare(p)
		}
	default:
		return nil, fmt.Errorf("unknown query kind %d: upgrade this node", request[0])
	}
	if err != nil {
		return nil, errMalformed
	}
	response, _ := q.respond(q.code, m)
	return response, nil
}

// queryTxn runs a read-only transaction as a query, so that it blocks no writes.
func (l Interpreter) queryTxn(head, request []byte, past procedure.Past) ([]byte, error) {
	p, err := l.Parse(head, request)
	if err != nil {
		return nil, err
	}
	result := p.Run(past.At(past.Now()))
	if len(result.Rows) > 0 {
		return nil, errMalformed
	}
	return result.Answer, nil
}

func (q *query) header() *pb.ResponseHeader {
	return &pb.ResponseHeader{Revision: q.now.Revision}
}

// page returns one page of a range, in key order. More means that the range continues after the
// last key. Count is the number of keys from the start of the page to the end of the range; a
// negative limit skips counting.
func (q *query) page(r *pb.RangeRequest) *pb.RangeResponse {
	rows, f := rowsAt(q.past, q.head, q.now, r.Revision)
	if f != codeOK {
		q.code = f
		return nil
	}
	resp := &pb.RangeResponse{Header: q.header()}
	if r.CountOnly {
		resp.Count = q.count(rows, r.Key, r.RangeEnd)
		return resp
	}
	limit, size, read := max(r.Limit, -r.Limit), 0, 0
	n, pageSize, sample := int64(0), 0, kv.SampleBytes(q.past.ResponseLimit())
	reserved := cmp.Or(q.past.ResponseLimit(), math.MaxInt)
	q.each(rows, r.Key, r.RangeEnd, func(key, value []byte) bool {
		kv, err := Decode(key, value)
		if err != nil {
			q.code = codeCorrupt
			return false
		}
		size, read = size+len(key)+len(value), read+len(value)
		if r.KeysOnly {
			size, kv.Value = size-len(kv.Value), nil
		}
		if n > 0 && (n == limit || size > PageBytes || read > pageReadBytes) {
			resp.More = true
			return false
		}
		if n, pageSize = n+1, size; size > reserved { // only the size is of use now
			return size <= sample
		}
		if len(r.RangeEnd) > 0 {
			detach(kv)
		}
		resp.Kvs = append(resp.Kvs, kv)
		return true
	})
	if pageSize > reserved {
		q.past.NeedBytes(estimatePage(n, pageSize, limit, pageSize <= sample))
		return &pb.RangeResponse{}
	}
	if r.Limit >= 0 {
		q.countPage(rows, r, resp)
	}
	return resp
}

// estimatePage returns the encoded size of a page that begins with some rows of a total size.
func estimatePage(rows int64, size int, limit int64, complete bool) int {
	const rowOverhead = 16 // protobuf's tags and lengths
	all := rows
	if !complete {
		all = max(min(rows*PageBytes/int64(size), cmp.Or(limit, math.MaxInt64)), rows)
	}
	return int(int64(size)*all/rows + all*rowOverhead)
}

func (q *query) countPage(rows procedure.Rows, r *pb.RangeRequest, resp *pb.RangeResponse) {
	n := int64(len(resp.Kvs))
	if resp.Count = n; !resp.More {
		return
	}
	here := pageStart{
		head: string(q.head), key: string(r.Key), end: string(r.RangeEnd),
		revision: cmp.Or(max(r.Revision, 0), q.now.Revision),
	}
	next := here
	next.key = string(resp.Kvs[n-1].Key) + "\x00"
	if all, known := q.counts.get(here); known {
		resp.Count = all
	} else {
		resp.Count += q.count(rows, []byte(next.key), r.RangeEnd)
	}
	q.counts.set(next, resp.Count-n)
}

// each visits the keys in [key, end) with their encoded rows. Unless end is empty, the rules of
// procedure.Rows.Visit apply.
func (q *query) each(rows procedure.Rows, key, end []byte, visit func(key, value []byte) bool) {
	if len(end) == 0 {
		if value, found := rows.Get(KeyRow(q.head, key)); found {
			visit(key, value)
		}
		return
	}
	from, to := KeyRows(q.head, key, end)
	if bytes.Compare(from, to) >= 0 {
		return
	}
	prefix := len(q.head) + 1
	rows.Visit(from, to, func(key, value []byte) bool { return visit(key[prefix:], value) })
}

// status describes the keyspace. Its RaftIndex field carries Head.AuthDigest.
func (q *query) status(quota int64) *pb.StatusResponse {
	size := q.past.At(q.past.Now()).Size()
	resp := &pb.StatusResponse{
		Header: q.header(), DbSize: size, DbSizeInUse: size,
		DbSizeQuota: cmp.Or(q.now.Quota, quota), RaftIndex: uint64(q.now.AuthDigest),
		IsLearner: q.now.Migration != 0, // it follows another etcd, and accepts no writes
	}
	if q.now.Full {
		resp.Errors = []string{"NOSPACE"}
	}
	return resp
}

func (q *query) leases() *pb.LeaseLeasesResponse {
	resp := &pb.LeaseLeasesResponse{Header: q.header()}
	from, to := Interpreter{}.Leases(q.head)
	q.past.At(q.past.Now()).Visit(from, to, func(key, _ []byte) bool {
		id, _, _ := Interpreter{}.Lease(key, nil)
		resp.Leases = append(resp.Leases, &pb.LeaseStatus{ID: int64(id)})
		return true
	})
	return resp
}

// lease describes a lease. It omits the remaining TTL, which only the Raft worker knows.
func (q *query) lease(r *pb.LeaseTimeToLiveRequest) *pb.LeaseTimeToLiveResponse {
	resp := &pb.LeaseTimeToLiveResponse{Header: q.header(), ID: r.ID, TTL: -1}
	rows := q.past.At(q.past.Now())
	value, there := rows.Get(LeaseRow(q.head, r.ID))
	if !there {
		return resp
	}
	ttl, _ := binary.Uvarint(value)
	resp.GrantedTTL = int64(ttl)
	if ttl == revokedTTL {
		resp.TTL = 0 // -1 would tell the client that the keys are gone
	}
	if r.Keys {
		resp.Keys = attached(rows, q.head, r.ID)
	}
	return resp
}

// history returns the events in a span from a start revision, in whole revisions. The response
// header has the last revision covered.
func (q *query) history(r *pb.WatchCreateRequest) *pb.WatchResponse {
	resp := &pb.WatchResponse{Header: q.header()}
	if r.StartRevision < q.now.Compacted {
		resp.CompactRevision = q.now.Compacted
		return resp
	}
	if r.StartRevision > q.now.Revision {
		return resp
	}
	after := q.now.Since
	if r.StartRevision == q.now.Compacted {
		if q.keepsCompacted() {
			after--
		} else if q.lacksDeletions() {
			resp.CompactRevision = q.now.Compacted + 1
			return resp
		}
	} else if r.StartRevision > firstRevision+1 {
		after = locate(q.past, q.head, q.now, r.StartRevision-1)
	}
	from, to := KeyRows(q.head, r.Key, r.RangeEnd)
	if bytes.Compare(from, to) >= 0 {
		return resp
	}
	if r.StartRevision == q.now.Compacted && after == q.now.Since {
		resp.Events = q.since(r)
	}
	list, reached := q.past.Changes(from, to, after, historyBytes)
	events, n := q.events(list, r.PrevKv)
	q.orderEvents(events, list)
	if resp.Events = append(resp.Events, events...); n < len(list) {
		reached = list[n-1].Version
	}
	if reached < q.past.Now() {
		resp.Header.Revision = q.revisionAt(reached)
	}
	return resp
}

// events converts a prefix of list to events, and returns the number of changes n that it
// converted. It always stops at a revision boundary. Small changes may have replaced large values,
// so it stops after the revision in which the previous values reach historyBytes. The remaining
// events of that revision have no previous value, and the caller must query for them.
func (q *query) events(list []procedure.Change, previous bool) (events []*mvccpb.Event, n int) {
	room := historyBytes
	for ; n < len(list); n++ {
		c := &list[n]
		if room <= 0 && c.Version != list[n-1].Version {
			break
		}
		revision := int64(0)
		if n > 0 && c.Version == list[n-1].Version {
			revision = events[n-1].Kv.ModRevision
		}
		e := q.event(c, revision)
		if e == nil {
			return nil, len(list)
		}
		events = append(events, e)
		if !previous || room <= 0 || !HadValue(e) || e.Kv.ModRevision <= q.now.Compacted {
			continue
		}
		if value, found := q.past.At(c.Version - 1).Get(c.Key); found {
			var err error
			if e.PrevKv, err = Decode(e.Kv.Key, value); err != nil {
				q.code = codeCorrupt
			}
			room -= len(c.Key) + len(value)
		}
	}
	return events, n
}

// HadValue reports whether the key of an event existed before the event.
func HadValue(e *mvccpb.Event) bool { return e.Type == mvccpb.Event_DELETE || e.Kv.Version > 1 }

// keepsCompacted reports whether the compaction revision was written exactly at Head.Since, so that
// its changes are still available. That is not the case after a snapshot import, or if an older
// node ran the compaction.
func (q *query) keepsCompacted() bool {
	if q.now.Since <= 1 {
		return false
	}
	value, _ := q.past.At(q.now.Since - 1).Get(q.head)
	h, err := DecodeHead(value)
	return err == nil && h.Loading == 0 && h.Revision == q.now.Compacted-1
}

// since reconstructs the put events of the compaction revision by scanning for the keys that were
// last modified at that revision.
func (q *query) since(r *pb.WatchCreateRequest) (events []*mvccpb.Event) {
	q.each(q.past.At(q.now.Since), r.Key, r.RangeEnd, func(key, value []byte) bool {
		kv, err := Decode(key, value)
		if err != nil {
			q.code = codeCorrupt
			return false
		}
		if kv.ModRevision == q.now.Compacted {
			events = append(events, &mvccpb.Event{Kv: detach(kv)})
		}
		return true
	})
	return events
}

func (q *query) revisionAt(timestamp hlc.Timestamp) int64 {
	value, _ := q.past.At(timestamp).Get(q.head)
	h, err := DecodeHead(value)
	if err != nil {
		q.code = codeCorrupt
	}
	return h.Revision
}

// event converts a change. revision is that of the change, or 0 if it is not known yet.
func (q *query) event(c *procedure.Change, revision int64) *mvccpb.Event {
	key := c.Key[len(q.head)+1:]
	if c.Deleted {
		if revision == 0 {
			revision = q.revisionAt(c.Version)
		}
		return &mvccpb.Event{
			Type: mvccpb.Event_DELETE,
			Kv:   &mvccpb.KeyValue{Key: key, ModRevision: revision},
		}
	}
	kv, err := Decode(key, c.Value)
	if err != nil {
		q.code = codeCorrupt
		return nil
	}
	return &mvccpb.Event{Kv: kv}
}

// MaxLocated bounds the revisions in one query for previous values. Each revision requires a search
// of the history, and an overloaded leader must respond before the query times out.
const MaxLocated = 64

// previousValues returns, for each event in r, the key as it was before the event. PrevKv is nil if
// the key did not exist or has been compacted. With Fragment, only the first page is returned.
func (q *query) previousValues(r *pb.WatchResponse) *pb.WatchResponse {
	resp := &pb.WatchResponse{Header: q.header()}
	revision, timestamp, size, located := int64(0), hlc.Timestamp(0), 0, 0
	for _, e := range r.Events {
		before := e.Kv.ModRevision - 1
		if r.Fragment && (size >= historyBytes || located >= MaxLocated && before != revision) {
			break
		}
		if before != revision {
			revision = before
			located++
			if timestamp = 0; before >= q.now.Compacted && before <= q.now.Revision {
				timestamp = locate(q.past, q.head, q.now, before)
			}
		}
		out := &mvccpb.Event{Kv: &mvccpb.KeyValue{}}
		resp.Events = append(resp.Events, out)
		if timestamp == 0 {
			continue
		}
		if value, found := q.past.At(timestamp).Get(KeyRow(q.head, e.Kv.Key)); found {
			kv, err := Decode(e.Kv.Key, value)
			if err != nil {
				q.code = codeCorrupt
				return nil
			}
			out.PrevKv, size = kv, size+len(kv.Key)+len(value)
		}
	}
	return resp
}

// hash returns a checksum of all keys at a revision.
func (q *query) hash(r *pb.HashKVRequest) *pb.HashKVResponse {
	rows, f := rowsAt(q.past, q.head, q.now, r.Revision)
	if f != codeOK {
		q.code = f
		return nil
	}
	sum := crc32.New(crc32.MakeTable(crc32.Castagnoli))
	q.each(rows, nil, []byte{0}, func(key, value []byte) bool {
		_, _ = sum.Write(key)
		_, _ = sum.Write(value)
		return true
	})
	resp := &pb.HashKVResponse{ // clients take a hash of 0 for a missing one
		Header: q.header(), Hash: cmp.Or(sum.Sum32(), 1), CompactRevision: q.now.Compacted,
		HashRevision: r.Revision,
	}
	if r.Revision <= 0 {
		resp.HashRevision = q.now.Revision
	}
	return resp
}

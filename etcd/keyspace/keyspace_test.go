package keyspace

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/procedure"
)

// memRows is an in-memory MVCC store, as of a timestamp.
type memRows struct {
	log []procedure.Change // in version order
	at  hlc.Timestamp
}

func (m memRows) Past() procedure.Past               { return m }
func (m memRows) ResponseLimit() int                 { return 0 }
func (m memRows) NeedBytes(int)                      {}
func (m memRows) Collected() hlc.Timestamp           { return 0 }
func (m memRows) Now() hlc.Timestamp                 { return m.at }
func (m memRows) At(ts hlc.Timestamp) procedure.Rows { return memRows{m.log, min(ts, m.at)} }

func (m memRows) Size() (n int64) {
	for _, c := range m.log {
		n += int64(len(c.Key) + len(c.Value))
	}
	return n
}

func (m memRows) latest(key []byte, ts hlc.Timestamp) (procedure.Change, bool) {
	for _, c := range slices.Backward(m.log) {
		if c.Version <= ts && string(c.Key) == string(key) {
			return c, !c.Deleted
		}
	}
	return procedure.Change{}, false
}

func (m memRows) Get(key []byte) ([]byte, bool) {
	c, found := m.latest(key, m.at)
	return c.Value, found
}

func (m memRows) Version(key []byte, ts hlc.Timestamp) (hlc.Timestamp, bool) {
	c, found := m.latest(key, min(ts, m.at))
	return c.Version, found
}

func (m memRows) Changes(start, end []byte, after hlc.Timestamp, _ int) ([]procedure.Change, hlc.Timestamp) {
	return slices.DeleteFunc(slices.Clone(m.log), func(c procedure.Change) bool {
		return c.Version <= after || c.Version > m.at ||
			string(c.Key) < string(start) || string(c.Key) >= string(end)
	}), m.at
}

func (m memRows) Scan(start, end []byte, _ int, visit func(key, value []byte) bool) {
	rows := map[string]procedure.Change{}
	changes, _ := m.Changes(start, end, 0, 0)
	for _, c := range changes {
		rows[string(c.Key)] = c
	}
	for _, key := range slices.Sorted(maps.Keys(rows)) {
		if c := rows[key]; !c.Deleted && !visit(c.Key, c.Value) {
			return
		}
	}
}

func (m memRows) Visit(start, end []byte, visit func(key, value []byte) bool) {
	m.Scan(start, end, 0, func(key, value []byte) bool {
		key, value = slices.Clone(key), slices.Clone(value)
		defer clear(key) // exposes a caller that keeps the slices
		defer clear(value)
		return visit(key, value)
	})
}

func (m memRows) Count(start, end []byte) (n int64) {
	m.Scan(start, end, 0, func(_, _ []byte) bool { n++; return true })
	return n
}

// harness runs requests against memRows, and compares the results with a model: a list of maps.
type harness struct {
	t      *testing.T
	rnd    *rand.Rand
	interp Interpreter
	rows   memRows

	states    []state // by revision
	leases    map[int64]bool
	compacted int64
}

type state map[string]*mvccpb.KeyValue

func newHarness(t *testing.T, seed uint64) *harness {
	return &harness{
		t: t, rnd: rand.New(rand.NewPCG(seed, 0)), rows: memRows{at: 1},
		states: []state{nil, {}}, leases: map[int64]bool{},
	}
}

func (h *harness) execute(r, into proto.Message) error { return h.run(Encode(r), into) }

func (h *harness) run(request []byte, into proto.Message) error {
	p, err := h.interp.Parse(kv.KeyspaceHead("test"), request)
	if err != nil {
		return err
	}
	result := p.Run(h.rows)
	h.rows.at += 1 + hlc.Timestamp(h.rnd.IntN(1<<h.rnd.IntN(20))) // uneven, to exercise locate
	for _, row := range result.Rows {
		h.rows.log = append(h.rows.log, procedure.Change{
			Key: row.Key, Value: row.Value, Version: h.rows.at, Deleted: row.Delete,
		})
	}
	return DecodeResponse(result.Answer, into)
}

func (h *harness) query(r, into proto.Message) error {
	data, err := h.interp.Query(kv.KeyspaceHead("test"), Encode(r), h.rows)
	if err != nil {
		return err
	}
	return DecodeResponse(data, into)
}

// expect checks an error, and reports whether the request succeeded.
func (h *harness) expect(got, want error) bool {
	h.t.Helper()
	if !errors.Is(got, want) {
		h.t.Fatalf("at revision %d: got error %v, want %v", h.revision(), got, want)
	}
	return got == nil
}

func (h *harness) equal(got, want proto.Message) {
	h.t.Helper()
	if !proto.Equal(got, want) {
		h.t.Fatalf("at revision %d:\n got %v\nwant %v", h.revision(), got, want)
	}
}

func when(condition bool, err error) error {
	if condition {
		return err
	}
	return nil
}

func (h *harness) revision() int64 { return int64(len(h.states) - 1) }
func (h *harness) current() state  { return h.states[h.revision()] }
func (h *harness) key() []byte     { return []byte{'a' + byte(h.rnd.IntN(6))} }

// commit makes next the current state, with a new revision if it differs.
func (h *harness) commit(next state) {
	if !maps.Equal(next, h.current()) {
		h.states = append(h.states, next)
	}
}

func (s state) span(key, end []byte) (list []*mvccpb.KeyValue) {
	for _, k := range slices.Sorted(maps.Keys(s)) {
		if k >= string(key) && k < string(end) {
			list = append(list, s[k])
		}
	}
	return list
}

func (s state) put(r *pb.PutRequest, revision int64) {
	e := &mvccpb.KeyValue{
		Key: r.Key, Value: r.Value, Lease: r.Lease, CreateRevision: revision, ModRevision: revision,
		Version: 1,
	}
	if old := s[string(r.Key)]; old != nil {
		e.CreateRevision, e.Version = old.CreateRevision, old.Version+1
	}
	s[string(r.Key)] = e
}

func (h *harness) put() {
	r := &pb.PutRequest{Key: h.key(), Value: h.key(), Lease: h.rnd.Int64N(3), PrevKv: true}
	resp, next := &pb.PutResponse{}, maps.Clone(h.current())
	want := when(r.Lease != 0 && !h.leases[r.Lease], rpctypes.ErrGRPCLeaseNotFound)
	if h.expect(h.execute(r, resp), want) {
		header := &pb.ResponseHeader{Revision: h.revision() + 1}
		h.equal(resp, &pb.PutResponse{Header: header, PrevKv: next[string(r.Key)]})
		next.put(r, header.Revision)
		h.commit(next)
	}
}

// txn puts a key if another one has a low version and deletes a span otherwise, then reads its
// own writes.
func (h *harness) txn() {
	put := &pb.PutRequest{Key: h.key(), Value: h.key()}
	del := &pb.DeleteRangeRequest{Key: h.key(), RangeEnd: h.key()}
	read := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{
		RequestRange: &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("z")},
	}}
	compare := &pb.Compare{
		Key: h.key(), Result: pb.Compare_LESS, TargetUnion: &pb.Compare_Version{Version: 2},
	}
	resp, next := &pb.TxnResponse{}, maps.Clone(h.current())
	h.expect(h.execute(&pb.TxnRequest{
		Compare: []*pb.Compare{compare},
		Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: put}}, read},
		Failure: []*pb.RequestOp{{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: del}}, read},
	}, resp), nil)
	if next[string(compare.Key)].GetVersion() < 2 {
		next.put(put, h.revision()+1)
	} else {
		for _, e := range next.span(del.Key, del.RangeEnd) {
			delete(next, string(e.Key))
		}
	}
	h.commit(next)
	h.equal(resp.Responses[1].GetResponseRange(), &pb.RangeResponse{
		Header: &pb.ResponseHeader{Revision: h.revision()},
		Kvs:    next.span([]byte("a"), []byte("z")), Count: int64(len(next)),
	})
}

func (h *harness) grant() {
	id := 1 + h.rnd.Int64N(2)
	err := h.execute(&pb.LeaseGrantRequest{ID: id, TTL: 60}, &pb.LeaseGrantResponse{})
	h.expect(err, when(h.leases[id], rpctypes.ErrGRPCLeaseExist))
	h.leases[id] = true
}

func (h *harness) revoke() {
	id, next := 1+h.rnd.Int64N(2), maps.Clone(h.current())
	err := h.execute(&pb.LeaseRevokeRequest{ID: id}, &pb.LeaseRevokeResponse{})
	h.expect(err, when(!h.leases[id], rpctypes.ErrGRPCLeaseNotFound))
	delete(h.leases, id)
	maps.DeleteFunc(next, func(_ string, e *mvccpb.KeyValue) bool { return e.Lease == id })
	h.commit(next)
}

func (h *harness) compact() {
	revision := 1 + h.rnd.Int64N(h.revision()+1)
	want := when(revision <= h.compacted, rpctypes.ErrGRPCCompacted)
	if revision > h.revision() {
		want = rpctypes.ErrGRPCFutureRev
	}
	if h.expect(h.execute(&pb.CompactionRequest{Revision: revision}, &pb.CompactionResponse{}), want) {
		h.compacted = revision
	}
}

func (h *harness) readRange() {
	r := &pb.RangeRequest{
		Key: h.key(), RangeEnd: h.key(), Limit: h.rnd.Int64N(3), Revision: 1 + h.rnd.Int64N(h.revision()),
	}
	resp := &pb.RangeResponse{}
	if !h.expect(h.query(r, resp), when(r.Revision < h.compacted, rpctypes.ErrGRPCCompacted)) {
		return
	}
	want := &pb.RangeResponse{
		Header: &pb.ResponseHeader{Revision: h.revision()}, Kvs: h.states[r.Revision].span(r.Key, r.RangeEnd),
	}
	if want.Count = int64(len(want.Kvs)); r.Limit > 0 && r.Limit < want.Count {
		want.Kvs, want.More = want.Kvs[:r.Limit], true
	}
	h.equal(resp, want)
}

func (h *harness) readHistory() {
	key, start := h.key(), 2+h.rnd.Int64N(h.revision())
	resp := &pb.WatchResponse{}
	h.expect(h.query(&pb.WatchCreateRequest{Key: key, StartRevision: start, PrevKv: true}, resp), nil)
	want := &pb.WatchResponse{Header: &pb.ResponseHeader{Revision: h.revision()}}
	if start < h.compacted {
		want.CompactRevision = h.compacted
	}
	for revision := start; revision <= h.revision() && start >= h.compacted; revision++ {
		e := &mvccpb.Event{Kv: h.states[revision][string(key)], PrevKv: h.states[revision-1][string(key)]}
		if e.Kv == e.PrevKv {
			continue
		}
		if e.Kv == nil {
			e.Type, e.Kv = mvccpb.Event_DELETE, &mvccpb.KeyValue{Key: key, ModRevision: revision}
		}
		if revision == h.compacted {
			e.PrevKv = nil
		}
		want.Events = append(want.Events, e)
	}
	h.equal(resp, want)
}

func TestRandomRequestsMatchTheModel(t *testing.T) {
	t.Parallel()
	for seed := range uint64(30) {
		t.Run(fmt.Sprint("seed", seed), func(t *testing.T) {
			h := newHarness(t, seed)
			ops := []func(){h.put, h.put, h.put, h.txn, h.txn, h.grant, h.grant, h.revoke, h.compact}
			for range 150 {
				ops[h.rnd.IntN(len(ops))]()
				h.readRange()
				h.readHistory()
			}
		})
	}
}

func TestExceededQuotaBlocksPutsUntilTheAlarmIsDisarmed(t *testing.T) {
	t.Parallel()
	h := newHarness(t, 0)
	put := func() error {
		return h.execute(&pb.PutRequest{Key: []byte("k"), Value: make([]byte, 200)}, &pb.PutResponse{})
	}
	h.interp.Quota = 400 // the second put would exceed it
	h.expect(put(), nil)
	h.expect(put(), rpctypes.ErrGRPCNoSpace)
	h.expect(h.execute(&pb.LeaseGrantRequest{ID: 1}, &pb.LeaseGrantResponse{}), rpctypes.ErrGRPCNoSpace)
	h.expect(h.execute(&pb.DeleteRangeRequest{Key: []byte("k")}, &pb.DeleteRangeResponse{}), nil)
	h.interp.Quota = 1 << 20
	h.expect(put(), rpctypes.ErrGRPCNoSpace)
	disarm := &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, Alarm: pb.AlarmType_NOSPACE}
	h.expect(h.execute(disarm, &pb.AlarmResponse{}), nil)
	h.expect(put(), nil)
}

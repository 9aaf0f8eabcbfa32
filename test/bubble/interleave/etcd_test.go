package interleave

// In the etcd API, a revision is a version, and a response's header is a snapshot of all keys.

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/flotilla-kv/flotilla/test/history"
)

var (
	etcdKeys           = []string{"e/0", "e/1", "e/2"}
	etcdStart, etcdEnd = []byte("e/"), []byte("e0")
)

func etcdProtocol() *protocol {
	return &protocol{
		isEtcd: true,
		writers: []action{
			{"etcd put", etcdPut}, {"etcd lease put", etcdPut}, {"etcd txn", etcdTxn}, {"etcd delete", etcdDelete},
		},
		readers: []action{
			{"etcd get", etcdRange}, {"etcd range", etcdRange}, {"etcd count", etcdRange},
			{"etcd stale range", etcdRange}, {"etcd read-only txn", etcdReadOnlyTxn},
		},
		watchers: []action{{"etcd watch", etcdWatch}},
	}
}

func (w *workload) etcdKV() pb.KVClient { return pb.NewKVClient(pick(w.etcdConns)) }

func (w *workload) etcdLeases() pb.LeaseClient { return pb.NewLeaseClient(pick(w.etcdConns)) }

func (w *workload) createKeyspace(ctx context.Context) error {
	_, err := w.etcdKV().Range(ctx, &pb.RangeRequest{Key: etcdStart})
	return err
}

func addEtcdRows(o *history.Op, keys []string, rows []*mvccpb.KeyValue, h *pb.ResponseHeader) {
	o.Snapshot, o.Implied = uint64(h.GetRevision()), etcdKeys
	for _, key := range keys {
		r := history.Row{Key: key, Absent: true}
		i := slices.IndexFunc(rows, func(r *mvccpb.KeyValue) bool { return string(r.Key) == key })
		if i >= 0 {
			r = history.Row{Key: key, Value: string(rows[i].Value), Version: uint64(rows[i].ModRevision)}
		}
		o.Reads = append(o.Reads, r)
	}
}

// setRevision notes the revision of a write, which also shows that all earlier ones precede it.
func setRevision(o *history.Op, h *pb.ResponseHeader) {
	if setVersion(o.Writes, uint64(h.GetRevision())); h != nil {
		o.Snapshot, o.Implied = uint64(h.Revision-1), etcdKeys
	}
}

func etcdRange(c *call) {
	o, keys, request := c.begin(history.Strict), etcdKeys, &pb.RangeRequest{Key: etcdStart, RangeEnd: etcdEnd}
	switch c.kind {
	case "etcd get":
		keys, request = []string{c.key}, &pb.RangeRequest{Key: []byte(c.key)}
	case "etcd count":
		keys, request.CountOnly = nil, true
	case "etcd stale range":
		o.Order, request.Serializable = history.Stale, true
	}
	r, err := c.etcdKV().Range(c.ctx, request)
	if addEtcdRows(o, keys, r.GetKvs(), r.GetHeader()); request.RangeEnd != nil {
		o.Count = new(int(r.GetCount()))
	}
	c.record(o, unknownIf(err))
}

func etcdReadAll() []*pb.RequestOp {
	all := &pb.RangeRequest{Key: etcdStart, RangeEnd: etcdEnd}
	return []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: all}}}
}

func etcdReadOnlyTxn(c *call) {
	o := c.begin(history.Strict)
	if r, err := c.etcdKV().Txn(c.ctx, &pb.TxnRequest{Success: etcdReadAll()}); err == nil {
		addEtcdRows(o, etcdKeys, r.Responses[0].GetResponseRange().GetKvs(), r.Header)
		c.record(o, history.Succeeded)
	}
}

func etcdPut(c *call) {
	request := &pb.PutRequest{Key: []byte(c.key), Value: []byte(c.value())}
	if c.kind == "etcd lease put" {
		lease, err := c.etcdLeases().LeaseGrant(c.ctx, &pb.LeaseGrantRequest{TTL: 2})
		if request.Lease = lease.GetID(); err != nil {
			return
		}
	}
	o := c.begin(history.Strict)
	r, err := c.etcdKV().Put(c.ctx, request)
	o.Writes = []history.Row{{Key: c.key, Value: string(request.Value)}}
	setRevision(o, r.GetHeader())
	if c.record(o, unknownIf(err)); err == nil && request.Lease != 0 && chance(0.8) {
		time.Sleep(rand.N(5 * time.Millisecond))
		revoke := c.etcd.Begin("etcd revoke", history.Strict)
		_, err := c.etcdLeases().LeaseRevoke(c.ctx, &pb.LeaseRevokeRequest{ID: request.Lease})
		revoke.Gone = o.Writes
		c.record(revoke, unknownIf(err))
	}
}

func etcdDelete(c *call) {
	o := c.begin(history.Strict)
	request := &pb.DeleteRangeRequest{Key: []byte(c.key), RangeEnd: etcdEnd, PrevKv: true}
	r, err := c.etcdKV().DeleteRange(c.ctx, request)
	for _, previous := range r.GetPrevKvs() {
		o.Writes = append(o.Writes, history.Row{Key: string(previous.Key), Absent: true})
	}
	if addEtcdRows(o, nil, nil, r.GetHeader()); len(o.Writes) > 0 {
		setRevision(o, r.Header)
	}
	c.record(o, unknownIf(err))
}

func etcdTxn(c *call) {
	o, expected := c.begin(history.Strict), c.expectedVersion(c.key)
	request := &pb.TxnRequest{Failure: etcdReadAll(), Compare: []*pb.Compare{{
		Key: []byte(c.key), Target: pb.Compare_MOD,
		TargetUnion: &pb.Compare_ModRevision{ModRevision: int64(expected)},
	}}}
	for _, key := range some(etcdKeys) {
		w := history.Row{Key: key, Value: c.value()}
		o.Writes = append(o.Writes, w)
		request.Success = append(request.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{
			RequestPut: &pb.PutRequest{Key: []byte(key), Value: []byte(w.Value)},
		}})
	}
	r, err := c.etcdKV().Txn(c.ctx, request)
	if err == nil && !r.Succeeded {
		o.Writes = nil
		addEtcdRows(o, etcdKeys, r.Responses[0].GetResponseRange().GetKvs(), r.Header)
	} else {
		o.Reads = []history.Row{{Key: c.key, Version: expected, Absent: expected == 0}}
		setRevision(o, r.GetHeader())
	}
	c.record(o, unknownIf(err))
}

// watchEtcd calls f with each response's changes and the revision up to which they are complete,
// until it returns false.
func (w *workload) watchEtcd(ctx context.Context, from uint64, f func([]history.Row, uint64) bool) error {
	stream, err := pb.NewWatchClient(pick(w.etcdConns)).Watch(ctx)
	if err == nil {
		create := &pb.WatchCreateRequest{Key: etcdStart, RangeEnd: etcdEnd, StartRevision: int64(from)}
		err = stream.Send(&pb.WatchRequest{
			RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create},
		})
	}
	for err == nil {
		var r *pb.WatchResponse
		if r, err = stream.Recv(); err != nil || r.Created && from != 0 {
			continue
		}
		if r.Canceled {
			return errors.New(r.CancelReason)
		}
		rows, upTo := []history.Row(nil), uint64(r.Header.Revision)
		for _, e := range r.Events {
			upTo = uint64(e.Kv.ModRevision)
			rows = append(rows, history.Row{
				Key: string(e.Kv.Key), Value: string(e.Kv.Value), Version: upTo,
				Absent: e.Type == mvccpb.Event_DELETE,
			})
		}
		if !f(rows, upTo) {
			return nil
		}
		if chance(0.1) {
			err = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{
				ProgressRequest: &pb.WatchProgressRequest{},
			}})
		}
	}
	return err
}

func etcdWatch(c *call) {
	from := c.watchStart()
	after := max(from, 1) - 1
	_ = c.watchEtcd(c.ctx, from, func(rows []history.Row, upTo uint64) bool {
		c.recordBatch(rows, after, upTo)
		after = max(after, upTo)
		return true
	})
}

// etcdChanges returns all changes of the keyspace.
func (w *workload) etcdChanges(ctx context.Context) (changes []history.Row, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	last, err := w.etcdKV().Put(ctx, &pb.PutRequest{Key: []byte("e/~")})
	if err != nil {
		return nil, err
	}
	err = w.watchEtcd(ctx, 1, func(rows []history.Row, upTo uint64) bool {
		changes = append(changes, rows...)
		return upTo < uint64(last.Header.Revision)
	})
	return changes, err
}

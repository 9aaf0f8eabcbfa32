package browse

import (
	"context"
	"errors"
	"math"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	// These are the limits of package etcd, which direct requests bypass.
	maxEtcdKey     = 65_000
	maxEtcdRequest = 1536 << 10

	firstSearchRevisions = 64
	// Parallelism is the number of keyspaces to query at once.
	Parallelism = 64
)

// Keyspaces returns the sorted names of the keyspaces that the caller may read. With skipDeleted,
// it queries each keyspace to leave out the deleted ones.
func (b *Browser) Keyspaces(ctx context.Context, skipDeleted bool) (names []string, err error) {
	if perms := b.Permissions(ctx); !perms.Admin {
		return perms.Keyspaces, nil
	}
	brief, cancel := context.WithTimeout(ctx, ops.Extend(b.c, driverTimeout))
	defer cancel()
	listed, err := keyspaces.List(brief, b.c)
	if err != nil {
		return b.localKeyspaces(ctx)
	}
	names = make([]string, len(listed))
	var g errgroup.Group
	g.SetLimit(ops.Widen(b.c, Parallelism))
	for i, k := range listed {
		if names[i] = k.Name; !skipDeleted {
			continue
		}
		g.Go(func() error {
			var settings metapb.KeyspaceSettings
			_, err := keyspaces.Call(brief, b.c, &kv.Request{
				Verb: kv.VerbAsk, Key: kv.KeyspaceHead(k.Name), Value: keyspace.SettingsQuery(),
			}, &settings)
			// A keyspace that does not respond is listed.
			if settings.GetRemoved() || errors.Is(err, client.ErrNotFound) {
				names[i] = ""
			}
			return nil
		})
	}
	err = g.Wait()
	return slices.DeleteFunc(names, func(name string) bool { return name == "" }), err
}

// localKeyspaces uses a lookup, which a node answers from its own replicas if the driver is down.
func (b *Browser) localKeyspaces(ctx context.Context) (names []string, err error) {
	err = b.c.Admin(ctx, func(ctx context.Context, a adminpb.AdminClient) error {
		reply, err := a.Lookup(ctx, &adminpb.LookupRequest{
			Start: []byte{kv.KeyspacePrefix}, End: []byte{kv.KeyspacePrefix + 1},
			Limit: math.MaxUint16,
		})
		for _, r := range reply.GetRanges() {
			if head := r.GetDescriptor_().GetStart(); kv.IsKeyspaceHead(head) {
				names = append(names, string(head[1:len(head)-1]))
			}
		}
		return err
	})
	return names, err
}

// etcdAPI sends requests to one keyspace.
type etcdAPI interface {
	// rangeOf need not count the keys.
	rangeOf(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error)
	txn(context.Context, *pb.TxnRequest) (*pb.TxnResponse, error)
	// changes returns a page of events, whose header has the last revision covered, or else the
	// compaction revision.
	changes(context.Context, *pb.WatchCreateRequest) (*pb.WatchResponse, error)
}

// direct uses the native protocol, which needs no etcd port but is only for administrators.
type direct struct {
	c    *client.Client
	head []byte
}

func (d direct) call(ctx context.Context, verb kv.Verb, flags uint8, m, into proto.Message) error {
	_, err := keyspaces.Call(ctx, d.c,
		&kv.Request{Verb: verb, Flags: flags, Key: d.head, Value: keyspace.Encode(m)}, into)
	return err
}

func (d direct) rangeOf(ctx context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
	resp := &pb.RangeResponse{}
	r.Limit = -r.Limit // skips counting
	return resp, d.call(ctx, kv.VerbAsk, 0, r, resp)
}

func (d direct) txn(ctx context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	resp, flags := &pb.TxnResponse{}, uint8(0)
	if r.Success[0].GetRequestDeleteRange() != nil {
		flags = kv.FlagDelete // accepted even if the disk is full
	}
	return resp, d.call(ctx, kv.VerbRun, flags, r, resp)
}

func (d direct) changes(ctx context.Context, r *pb.WatchCreateRequest) (*pb.WatchResponse, error) {
	resp := &pb.WatchResponse{}
	return resp, d.call(ctx, kv.VerbAsk, 0, r, resp)
}

// etcdStore is the store of a keyspace.
type etcdStore struct{ api etcdAPI }

func etcdEntry(e *mvccpb.KeyValue) Entry {
	return Entry{
		Key: e.Key, Value: e.Value, Size: len(e.Value), Version: uint64(e.ModRevision),
		Lease: e.Lease, Created: e.CreateRevision,
	}
}

func etcdEvent(e *mvccpb.Event) Entry {
	entry := etcdEntry(e.Kv)
	entry.Absent = e.Type == mvccpb.Event_DELETE
	return entry
}

// bound converts an empty bound to etcd's notation.
func bound(key []byte) []byte {
	if len(key) == 0 {
		return []byte{0}
	}
	return key
}

func (k *etcdStore) scan(ctx context.Context, start, end []byte, limit int) ([]Entry, error) {
	resp, err := k.api.rangeOf(ctx, &pb.RangeRequest{
		Key: bound(start), RangeEnd: bound(end), Limit: int64(limit), KeysOnly: true,
	})
	if err != nil {
		return nil, err
	}
	all := make([]Entry, len(resp.Kvs))
	for i, e := range resp.Kvs {
		all[i] = etcdEntry(e)
	}
	return all, nil
}

func (k *etcdStore) get(ctx context.Context, key []byte) (Entry, error) {
	return k.getAt(ctx, key, 0)
}

func (k *etcdStore) getAt(ctx context.Context, key []byte, at uint64) (Entry, error) {
	revision := int64(min(at, math.MaxInt64))
	resp, err := k.api.rangeOf(ctx, &pb.RangeRequest{Key: key, Revision: revision})
	switch {
	case errors.Is(err, rpctypes.ErrGRPCCompacted):
		return Entry{}, ops.Errorf(client.ErrTooOld, "revision %d has been compacted", at)
	case err != nil:
		return Entry{}, err
	case len(resp.Kvs) == 0:
		return Entry{Key: key, Absent: true}, nil
	}
	return etcdEntry(resp.Kvs[0]), nil
}

func (k *etcdStore) now(ctx context.Context, key []byte) (uint64, error) {
	resp, err := k.api.rangeOf(ctx, &pb.RangeRequest{Key: bound(key), KeysOnly: true})
	return uint64(resp.GetHeader().GetRevision()), err
}

// lastChange searches like native.lastChange.
func (k *etcdStore) lastChange(ctx context.Context, key []byte, at uint64) (last Entry, _ error) {
	oldest, upto := int64(1), int64(at)
	for n := int64(firstSearchRevisions); last.Version == 0 && upto >= oldest; n *= searchGrowth {
		start := max(upto-n+1, oldest)
		for from := start; from <= upto; {
			resp, err := k.api.changes(ctx, &pb.WatchCreateRequest{Key: key, StartRevision: from})
			if err != nil {
				return Entry{}, err
			}
			for _, e := range resp.Events {
				if e.Kv.ModRevision <= upto {
					last = etcdEvent(e)
				}
			}
			oldest = max(oldest, resp.CompactRevision)
			if from = resp.GetHeader().GetRevision() + 1; resp.CompactRevision != 0 {
				from = oldest
			}
		}
		upto = start - 1
	}
	return last, nil
}

func (k *etcdStore) write(ctx context.Context, w Write) (uint64, error) {
	op := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{
		Key: w.Key, Value: w.Value, IgnoreLease: w.Expect != 0 && !w.Detach,
	}}}
	if w.Delete {
		op.Request = &pb.RequestOp_RequestDeleteRange{
			RequestDeleteRange: &pb.DeleteRangeRequest{Key: w.Key},
		}
	}
	txn := &pb.TxnRequest{Success: []*pb.RequestOp{op}, Compare: []*pb.Compare{{
		Key: w.Key, Target: pb.Compare_MOD, Result: pb.Compare_EQUAL,
		TargetUnion: &pb.Compare_ModRevision{ModRevision: int64(w.Expect)},
	}}}
	if len(w.Key) > maxEtcdKey || proto.Size(txn) > maxEtcdRequest {
		return 0, ops.Errorf(client.ErrTooLarge, "too large for a keyspace: a key may have 65,000 bytes, and a request 1.5 MiB")
	}
	resp, err := k.api.txn(ctx, txn)
	switch {
	case ops.Transient(err), err != nil && ctx.Err() != nil:
		return 0, ops.Errorf(client.ErrUnknownOutcome, "the keyspace did not respond, so the write may or may not take effect: reload the key to find out")
	case err != nil:
		return 0, err
	case !resp.Succeeded:
		return 0, errConflict
	}
	return uint64(resp.GetHeader().GetRevision()), nil
}

// watch polls the history, which is cheap while nothing changes.
func (k *etcdStore) watch(ctx context.Context, start, end []byte, changed func([]Entry)) error {
	seen, err := k.now(ctx, start)
	if err != nil {
		return err
	}
	changed(nil)
	for behind := false; behind || ctxtime.Sleep(ctx, followEvery) == nil; {
		resp, err := k.api.changes(ctx, &pb.WatchCreateRequest{
			Key: bound(start), RangeEnd: bound(end), StartRevision: int64(seen) + 1,
		})
		if err != nil {
			return err
		}
		if resp.CompactRevision != 0 {
			return ops.Errorf(client.ErrTooOld, "the keyspace was compacted or replaced, so some changes were missed")
		}
		entries := make([]Entry, len(resp.Events))
		for i, e := range resp.Events {
			entries[i] = etcdEvent(e)
		}
		changed(entries)
		seen, behind = uint64(resp.GetHeader().GetRevision()), len(entries) > 1
	}
	return ctx.Err()
}

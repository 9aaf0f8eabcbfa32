package main

import (
	"fmt"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/client"
)

// etcdPreparers is the number of clients that prepare an etcd shape.
const etcdPreparers = 64

func etcdShapes() []shape {
	return []shape{
		{name: "etcd-puts", operation: "put, from N clients", n: 5, isEtcd: true,
			isConcurrent: true, prepare: putOwnKey},
		{name: "etcd-locks", operation: "lock and unlock, from N clients with different locks", n: 5,
			isEtcd: true, isConcurrent: true, prepare: takeOwnLock},
		{name: "etcd-prefixes", operation: "put a key and delete its prefix, from N clients", n: 5,
			isEtcd: true, isConcurrent: true, prepare: deleteOwnPrefix},
		{name: "etcd-holders", operation: "lock and unlock after N other holders", n: 1_000,
			isEtcd: true, prepare: takeOldLock},
		{name: "etcd-watches", operation: "put beside N watches of other spans", n: 500,
			isEtcd: true, prepare: putBesideEtcdWatches},
		{name: "etcd-collect", operation: "put, and collect one of the head row's N versions",
			n: 10_000, nodeFlags: []string{"--gc-window=2s"}, prepare: collectHeadRow},
	}
}

func (f *fixture) etcdPut(key []byte) error {
	_, err := pb.NewKVClient(f.etcd).Put(f.ctx, &pb.PutRequest{Key: key})
	return err
}

// etcdDelete deletes the key start, or a span if end is not nil. It must contain one key.
func (f *fixture) etcdDelete(start, end []byte) error {
	r, err := pb.NewKVClient(f.etcd).DeleteRange(f.ctx,
		&pb.DeleteRangeRequest{Key: start, RangeEnd: end})
	if err == nil && r.Deleted != 1 {
		return fmt.Errorf("deleted %d keys at %q instead of one", r.Deleted, start)
	}
	return err
}

// etcdLockAndUnlock sends the requests of etcd's concurrency.Mutex for a lock that is free.
func (f *fixture) etcdLockAndUnlock(lock []byte, holder int64) error {
	key := fmt.Appendf(nil, "%s%x", lock, holder)
	oldest := &pb.RangeRequest{Key: lock, RangeEnd: client.PrefixEnd(lock), Limit: 1,
		SortTarget: pb.RangeRequest_CREATE, SortOrder: pb.RangeRequest_ASCEND}
	_, err := pb.NewKVClient(f.etcd).Txn(f.ctx, &pb.TxnRequest{
		Compare: []*pb.Compare{{Key: key, Target: pb.Compare_CREATE,
			TargetUnion: &pb.Compare_CreateRevision{}}},
		Success: []*pb.RequestOp{
			{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: key}}},
			{Request: &pb.RequestOp_RequestRange{RequestRange: oldest}},
		},
	})
	if err != nil {
		return err
	}
	return f.etcdDelete(key, nil)
}

func putOwnKey(f *fixture) step {
	return func(owner int) (int, error) { return 1, f.etcdPut(f.item(owner)) }
}

func takeOwnLock(f *fixture) step {
	return func(owner int) (int, error) { return 1, f.etcdLockAndUnlock(f.key("%d/", owner), 1) }
}

func deleteOwnPrefix(f *fixture) step {
	return func(owner int) (int, error) {
		prefix := f.key("%d/", owner)
		if err := f.etcdPut(f.key("%d/key", owner)); err != nil {
			return 0, err
		}
		return 1, f.etcdDelete(prefix, client.PrefixEnd(prefix))
	}
}

func takeOldLock(f *fixture) step {
	f.b.must(inParallel(f.n, etcdPreparers, func(holder int) error {
		if err := f.etcdPut(f.key("%x", holder)); err != nil {
			return err
		}
		return f.etcdDelete(f.key("%x", holder), nil)
	}))
	var holders atomic.Int64
	return func(int) (int, error) {
		return 1, f.etcdLockAndUnlock(f.key(""), int64(f.n)+holders.Add(1))
	}
}

func putBesideEtcdWatches(f *fixture) step {
	stream, err := pb.NewWatchClient(f.etcd).Watch(f.ctx)
	f.b.must(err)
	for user := range f.n {
		create := &pb.WatchCreateRequest{Key: f.key("%06d/inbox", user),
			RangeEnd: f.key("%06d/inbox\xff", user)}
		f.b.must(stream.Send(&pb.WatchRequest{
			RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
		r, err := stream.Recv()
		if f.b.must(err); r.Canceled {
			f.b.Fatalf("watch %d was canceled: %s", user, r.CancelReason)
		}
	}
	next := 0
	return func(int) (int, error) {
		next++
		return 1, f.etcdPut(f.key("%06d/name", next%f.n))
	}
}

// collectHeadRow exercises a keyspace's head row, which gets a version for every write.
func collectHeadRow(f *fixture) step {
	const keys = 100
	return func(int) (int, error) {
		put := func(i int) error { return f.etcdPut(f.item(i % keys)) }
		err := inParallel(f.n, etcdPreparers, put)
		if err != nil {
			return 0, err
		}
		kv := pb.NewKVClient(f.etcd)
		last, err := kv.Put(f.ctx, &pb.PutRequest{Key: f.item(0)})
		if err != nil {
			return 0, err
		}
		_, err = kv.Compact(f.ctx, &pb.CompactionRequest{Revision: last.Header.Revision})
		if err != nil {
			return 0, err
		}
		return f.n, f.awaitCollection()
	}
}

package etcd

import (
	"context"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/flotilla-kv/flotilla/proto/etcdlockpb"
)

// This file implements the Election service. An election is a lock whose keys have values.

// These errors have the texts of etcd's, which clients match.
var (
	errNotElected       = errors.New("election: not leader")
	errNoElectedLeader  = errors.New("election: no leader")
	errMissingLeaderKey = errors.New(`"leader" field must be provided`)
)

func (l *lockService) campaign(
	ctx context.Context, r *etcdlockpb.CampaignRequest,
) (*etcdlockpb.CampaignResponse, error) {
	e, err := l.acquire(ctx, r.Name, r.Lease, r.Value)
	if errors.Is(err, errKeyDeleted) {
		err = errNotElected
	}
	if err != nil {
		return nil, err
	}
	return &etcdlockpb.CampaignResponse{
		Header: lockHeader(e.joined),
		Leader: &etcdlockpb.LeaderKey{Name: r.Name, Key: e.key, Rev: e.created, Lease: e.lease},
	}, nil
}

func (l *lockService) proclaim(
	ctx context.Context, r *etcdlockpb.ProclaimRequest,
) (*etcdlockpb.HeaderResponse, error) {
	if r.Leader == nil {
		return nil, errMissingLeaderKey
	}
	lease, err := l.leaseOrNew(ctx, r.Leader.Lease)
	if err != nil {
		return nil, err
	}
	resp, err := l.s.Txn(ctx, ifStillLeader(r.Leader,
		queuePut(&pb.PutRequest{Key: r.Leader.Key, Value: r.Value, Lease: lease})))
	if err != nil {
		return nil, err
	}
	if !resp.Succeeded {
		return nil, errNotElected
	}
	return &etcdlockpb.HeaderResponse{Header: lockHeader(resp.Header)}, nil
}

// resign succeeds even if the caller is no longer the leader.
func (l *lockService) resign(
	ctx context.Context, r *etcdlockpb.ResignRequest,
) (*etcdlockpb.HeaderResponse, error) {
	if r.Leader == nil {
		return nil, errMissingLeaderKey
	}
	resp, err := l.s.Txn(ctx, ifStillLeader(r.Leader, queueDelete(r.Leader.Key)))
	if err != nil {
		return nil, err
	}
	return &etcdlockpb.HeaderResponse{Header: lockHeader(resp.Header)}, nil
}

func ifStillLeader(leader *etcdlockpb.LeaderKey, op *pb.RequestOp) *pb.TxnRequest {
	return &pb.TxnRequest{
		Compare: []*pb.Compare{{
			Key: leader.Key, Target: pb.Compare_CREATE,
			TargetUnion: &pb.Compare_CreateRevision{CreateRevision: leader.Rev},
		}},
		Success: []*pb.RequestOp{op},
	}
}

func (l *lockService) leader(
	ctx context.Context, r *etcdlockpb.LeaderRequest,
) (*etcdlockpb.LeaderResponse, error) {
	resp, err := l.s.Range(ctx, firstInQueue(r.Name))
	if err != nil {
		return nil, err
	}
	if len(resp.Kvs) == 0 {
		return nil, errNoElectedLeader
	}
	return l.leaderResponse(ctx, resp.Kvs[0], resp.Header.Revision), nil
}

func (l *lockService) leaderResponse(
	ctx context.Context, kv *mvccpb.KeyValue, revision int64,
) *etcdlockpb.LeaderResponse {
	return &etcdlockpb.LeaderResponse{
		Header: lockHeader(l.s.header(ctx, &pb.ResponseHeader{Revision: revision})),
		Kv: &etcdlockpb.KeyValue{
			Key: kv.Key, CreateRevision: kv.CreateRevision, ModRevision: kv.ModRevision,
			Version: kv.Version, Value: kv.Value, Lease: kv.Lease,
		},
	}
}

// observe sends the leader, each value that it proclaims, and then its successor. As in etcd, it
// skips a successor that has already left when it is read.
func (l *lockService) observe(
	ctx context.Context, r *etcdlockpb.LeaderRequest, send func(*etcdlockpb.LeaderResponse) error,
) error {
	ctx, release, err := l.admitWaiter(withoutRedirect(ctx))
	if err != nil {
		return err
	}
	defer release()
	var sent *mvccpb.KeyValue
	report := func(kv *mvccpb.KeyValue, revision int64) error {
		if kv.ModRevision == sent.GetModRevision() && string(kv.Key) == string(sent.GetKey()) {
			return nil // read again after a compaction
		}
		sent = &mvccpb.KeyValue{Key: kv.Key, ModRevision: kv.ModRevision} // the value may be large
		return send(l.leaderResponse(ctx, kv, revision))
	}
	for {
		leader, revision, err := l.awaitLeader(ctx, r.Name)
		if err == nil {
			err = report(leader, revision)
		}
		if err == nil {
			err = l.watchWhile(ctx, func(ev *mvccpb.Event) (bool, error) {
				if ev.Type == mvccpb.Event_DELETE {
					return false, nil
				}
				return true, report(ev.Kv, ev.Kv.ModRevision)
			}, &pb.WatchCreateRequest{Key: leader.Key, StartRevision: revision + 1})
		}
		if err != nil {
			return err
		}
	}
}

// awaitLeader waits until an election has a leader, and returns it with the revision at which it
// led.
func (l *lockService) awaitLeader(
	ctx context.Context, name []byte,
) (leader *mvccpb.KeyValue, revision int64, err error) {
	first := firstInQueue(name)
	for leader == nil {
		resp, err := retryIdempotent(ctx, l.s.Range, first)
		if err != nil {
			return nil, 0, err
		}
		if len(resp.Kvs) > 0 {
			return resp.Kvs[0], resp.Header.Revision, nil
		}
		// The queue is empty, so its next event is the put of a leader.
		err = l.watchWhile(ctx, func(ev *mvccpb.Event) (bool, error) {
			leader = ev.Kv
			return false, nil
		}, &pb.WatchCreateRequest{
			Key: first.Key, RangeEnd: first.RangeEnd, StartRevision: resp.Header.Revision + 1,
		})
		if err != nil {
			return nil, 0, err
		}
	}
	return leader, leader.ModRevision, nil
}

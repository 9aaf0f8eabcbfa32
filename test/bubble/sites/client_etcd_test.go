package sites

import (
	"context"
	"net"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/test/bubble"
)

// etcdClient knows nothing of sites. Like clientv3, it resumes its watch and renews its lease
// wherever its connection leads.
type etcdClient struct {
	bubble.Etcd
	ledger *ledger
	host   *bubble.Host
	lease  int64
}

func (e *etcdClient) epochOf(node *peer.Peer) epoch {
	return e.ledger.epochOf(node.Addr.(*net.TCPAddr).IP.String())
}

func putOp(key, value string, lease int64) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{
		RequestPut: &pb.PutRequest{Key: []byte(key), Value: []byte(value), Lease: lease},
	}}
}

func modifiedAt(key string, revision int64) *pb.Compare {
	return &pb.Compare{
		Key: []byte(key), Target: pb.Compare_MOD, TargetUnion: &pb.Compare_ModRevision{ModRevision: revision},
	}
}

func (e *etcdClient) writeIf(ctx context.Context, c *pb.Compare, ops ...*pb.RequestOp) (epoch, error) {
	var node peer.Peer
	switch r, err := e.Txn(ctx, &pb.TxnRequest{Compare: []*pb.Compare{c}, Success: ops}, grpc.Peer(&node)); {
	case err != nil:
		return 0, err
	case !r.Succeeded:
		return 0, errTaken
	}
	return e.epochOf(&node), nil
}

func (e *etcdClient) readHead(ctx context.Context) (*pb.RangeResponse, error) {
	r, err := e.Range(ctx, &pb.RangeRequest{Key: []byte(headKey)})
	if status.Code(err) == codes.DeadlineExceeded {
		e.host.Disconnect()
	}
	return r, err
}

func (e *etcdClient) extend(ctx context.Context, link string, pause func()) (epoch, error) {
	r, err := e.readHead(ctx)
	if err != nil {
		return 0, err
	}
	pause()
	return e.writeIf(ctx, modifiedAt(headKey, r.Kvs[0].ModRevision),
		putOp(link, string(r.Kvs[0].Value), 0), putOp(headKey, link, 0))
}

func (e *etcdClient) head(ctx context.Context) (string, position, error) {
	r, err := e.readHead(ctx)
	if err != nil {
		return "", position{}, err
	}
	return string(r.Kvs[0].Value), position{version: uint64(r.Header.Revision)}, nil
}

func (e *etcdClient) watch(ctx context.Context, at *position, added func(link, previous string)) error {
	stream, err := e.Watch(ctx)
	if err == nil {
		err = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
			CreateRequest: &pb.WatchCreateRequest{
				Key: []byte(linkPrefix), RangeEnd: []byte(linksEnd), StartRevision: int64(at.version) + 1,
			},
		}})
	}
	for err == nil {
		var r *pb.WatchResponse
		if r, err = stream.Recv(); r.GetCanceled() {
			if !r.Created && r.CompactRevision == 0 {
				e.ledger.violate(checkWatches, "clientv3 would close a watch without an error: %v", r)
			}
			return errStartOver
		}
		for _, event := range r.GetEvents() {
			added(string(event.Kv.Key), string(event.Kv.Value))
			at.version = uint64(event.Kv.ModRevision)
		}
	}
	return err
}

func (e *etcdClient) openSession(ctx context.Context, ttl time.Duration) error {
	r, err := e.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: int64(ttl.Seconds())})
	e.lease = r.GetID()
	return err
}

func (e *etcdClient) renew(ctx context.Context) (claim, error) {
	until := time.Now().Add(sessionTTL)
	stream, err := e.LeaseKeepAlive(ctx)
	if err != nil {
		return claim{}, err
	}
	_ = stream.Send(&pb.LeaseKeepAliveRequest{ID: e.lease}) // Recv reports a failure
	switch r, err := stream.Recv(); {
	case err != nil:
		return claim{}, err
	case r.TTL <= 0:
		return claim{}, errSessionEnded
	}
	node, _ := peer.FromContext(stream.Context())
	return claim{e.epochOf(node), until}, nil
}

func (e *etcdClient) acquire(ctx context.Context, key, value string) error {
	_, err := e.writeIf(ctx, modifiedAt(key, 0), putOp(key, value, e.lease))
	return err
}

func (e *etcdClient) release(ctx context.Context, key, value string) error {
	_, err := e.writeIf(ctx, &pb.Compare{
		Key: []byte(key), Target: pb.Compare_VALUE, TargetUnion: &pb.Compare_Value{Value: []byte(value)},
	}, &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{
		RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte(key)},
	}})
	return err
}

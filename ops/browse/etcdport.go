package browse

import (
	"context"
	"net"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// hostKey selects a keyspace on a shared port, as in package etcd.
const hostKey = "flotilla-host"

// etcdPort uses the etcd API, which is the only way into a keyspace for a restricted user.
type etcdPort struct {
	c        *client.Client
	keyspace string
	stale    bool
	ports    []string // of live nodes; nil until first needed
}

// portsOf returns the addresses at which a node serves the keyspace.
func (p *etcdPort) portsOf(n *metapb.NodeDescriptor) (ports []string) {
	for _, entry := range n.GetEtcdPorts() {
		name, address, _ := strings.Cut(entry, "=")
		host, port, _ := net.SplitHostPort(address)
		if net.ParseIP(host).IsUnspecified() {
			for _, own := range []string{n.GetAddress(), n.GetClientAddress()} {
				if h, _, err := net.SplitHostPort(own); err == nil {
					host = h
				}
			}
		}
		if name == "" || name == p.keyspace {
			ports = append(ports, net.JoinHostPort(host, port))
		}
	}
	return ports
}

// call tries the ports until one responds. Repeating a write is safe, because it is conditional.
func (p *etcdPort) call(
	ctx context.Context, f func(context.Context, grpc.ClientConnInterface) error,
) (err error) {
	if p.ports == nil {
		err = p.c.Admin(ctx, func(ctx context.Context, a adminpb.AdminClient) error {
			reply, err := a.Status(ctx, &adminpb.StatusRequest{LocalOnly: true})
			for _, n := range reply.GetNodes() {
				if ports := p.portsOf(n.GetNode()); n.GetLive() {
					p.ports = append(ports, p.ports...)
				} else {
					p.ports = append(p.ports, ports...)
				}
			}
			return err
		})
		if err != nil {
			return err
		}
	}
	err = ops.Errorf(client.ErrDenied, "only administrators can open a keyspace that has no etcd port: start a node with --etcd")
	ctx = metadata.AppendToOutgoingContext(ctx, hostKey, p.keyspace+".keyspace")
	for _, port := range p.ports {
		err = friend.Of(p.c).Call(ctx, port, f)
		if status.Code(err) != codes.Unavailable {
			break
		}
	}
	return err
}

func (p *etcdPort) rangeOf(ctx context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
	var resp *pb.RangeResponse
	r.Serializable = p.stale
	err := p.call(ctx, func(ctx context.Context, conn grpc.ClientConnInterface) (err error) {
		resp, err = pb.NewKVClient(conn).Range(ctx, r)
		return err
	})
	return resp, err
}

func (p *etcdPort) txn(ctx context.Context, r *pb.TxnRequest) (resp *pb.TxnResponse, err error) {
	attempts := 0
	err = p.call(ctx, func(ctx context.Context, conn grpc.ClientConnInterface) (err error) {
		attempts++
		resp, err = pb.NewKVClient(conn).Txn(ctx, r)
		return err
	})
	// A failed comparison may be the effect of an earlier attempt.
	if status.Code(err) == codes.Unavailable || attempts > 1 && !resp.GetSucceeded() {
		return nil, client.ErrUnavailable
	}
	return resp, err
}

func (p *etcdPort) changes(ctx context.Context, r *pb.WatchCreateRequest) (
	resp *pb.WatchResponse, err error,
) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	err = p.call(ctx, func(ctx context.Context, conn grpc.ClientConnInterface) error {
		stream, err := pb.NewWatchClient(conn).Watch(ctx)
		if err != nil {
			return err
		}
		// Recv reports why a send failed.
		_ = stream.Send(&pb.WatchRequest{
			RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r},
		})
		for {
			resp, err = stream.Recv()
			switch {
			case err != nil || resp.CompactRevision != 0:
				return err
			case resp.Canceled:
				return ops.Errorf(client.ErrUnavailable, "the watch was cancelled: %s", resp.CancelReason)
			case !resp.Created:
				if n := len(resp.Events); n > 0 {
					resp.Header = &pb.ResponseHeader{Revision: resp.Events[n-1].Kv.ModRevision}
				}
				return nil
			}
			// The response to this follows any events.
			_ = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{
				ProgressRequest: &pb.WatchProgressRequest{},
			}})
		}
	})
	return resp, err
}

package etcd

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// This file rejects the etcd calls that Flotilla does not support. Each error names the
// alternative.

func (s *Server) unsupported(ctx context.Context, req any, instead string) error {
	if err := s.authorizeLocal(ctx, req); err != nil {
		return err
	}
	return status.Error(codes.FailedPrecondition, rpctypes.ErrorDesc(rpctypes.ErrGRPCNotCapable)+
		": "+instead)
}

// MemberAdd implements pb.ClusterServer.
func (s *Server) MemberAdd(
	ctx context.Context, r *pb.MemberAddRequest,
) (*pb.MemberAddResponse, error) {
	return nil, s.unsupported(ctx, r, "to add a node, start it with --join")
}

// MemberRemove implements pb.ClusterServer.
func (s *Server) MemberRemove(
	ctx context.Context, r *pb.MemberRemoveRequest,
) (*pb.MemberRemoveResponse, error) {
	return nil, s.unsupported(ctx, r, `remove nodes with "flotilla nodes decommission"`)
}

// MemberUpdate implements pb.ClusterServer.
func (s *Server) MemberUpdate(
	ctx context.Context, r *pb.MemberUpdateRequest,
) (*pb.MemberUpdateResponse, error) {
	return nil, s.unsupported(ctx, r, "to change a node's addresses, restart it with the new ones")
}

// MemberPromote implements pb.ClusterServer.
func (s *Server) MemberPromote(
	ctx context.Context, r *pb.MemberPromoteRequest,
) (*pb.MemberPromoteResponse, error) {
	return nil, s.unsupported(ctx, r, "the placement driver promotes new replicas automatically")
}

// MoveLeader implements pb.MaintenanceServer.
func (s *Server) MoveLeader(
	ctx context.Context, r *pb.MoveLeaderRequest,
) (*pb.MoveLeaderResponse, error) {
	return nil, s.unsupported(ctx, r, "the placement driver moves leaders automatically")
}

// Downgrade implements pb.MaintenanceServer.
func (s *Server) Downgrade(
	ctx context.Context, r *pb.DowngradeRequest,
) (*pb.DowngradeResponse, error) {
	return nil, s.unsupported(ctx, r, "no downgrade step is needed: nodes of the previous release can be started at any time")
}

package etcd

import (
	"errors"
	"io"
	"os"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/etcd/dbfile"
)

// snapshotChunk is the size of one snapshot message.
const snapshotChunk = 256 << 10

// FileRatio is the size of an etcd database file relative to the keyspace's data. Pages are half
// full when keys are inserted in random order.
const FileRatio = 2

// Snapshot implements pb.MaintenanceServer. It sends a file that etcd can restore. The format
// cannot be streamed, so the file is first built on this node, one snapshot at a time.
func (s *Server) Snapshot(
	r *pb.SnapshotRequest, stream pb.Maintenance_SnapshotServer,
) (err error) {
	// This query goes to the leader, and raises the floor. A snapshot is a backup, so it must have
	// every key that was written before, through any node. The replica can then supply the rest.
	now, err := s.authorizeNow(stream.Context(), r)
	if err != nil {
		return err
	}
	ctx := replicaFirst(stream.Context())
	if !s.saving.TryLock() {
		return status.Error(codes.ResourceExhausted,
			"etcdserver: this node is already writing a snapshot: use another node, or retry later")
	}
	defer s.saving.Unlock()
	f, err := s.newSnapshotFile(ctx, now.DbSize)
	if err != nil {
		return err
	}
	defer f.close()
	saved, err := dbfile.Save(f.path, func(
		request, into proto.Message, timestamp uint64,
	) (uint64, error) {
		switch request.(type) {
		case *pb.LeaseTimeToLiveRequest:
			return s.queryAsOf(unmetered(ctx), request, into, timestamp)
		case *pb.AuthStatusRequest:
			// Only a caller who may manage users gets their password hashes.
			_, err := s.authorizeNow(ctx, &pb.AuthUserListRequest{})
			if errors.Is(err, rpctypes.ErrGRPCPermissionDenied) {
				return timestamp, nil
			} else if err != nil {
				return 0, err
			}
		}
		timestamp, err := s.queryAsOf(ctx, request, into, timestamp)
		if err != nil {
			return 0, err
		}
		return timestamp, f.reserve(ctx, proto.Size(into))
	})
	if err != nil {
		return err
	}
	f.unlink()
	header := s.header(stream.Context(), &pb.ResponseHeader{Revision: saved.Revision})
	return s.sendFile(f.File, header, stream)
}

func (s *Server) sendFile(
	f *os.File, header *pb.ResponseHeader, stream pb.Maintenance_SnapshotServer,
) error {
	info, err := f.Stat()
	if err != nil {
		return internalError(err.Error())
	}
	left := info.Size()
	for left > 0 {
		// gRPC may still use a message after Send returns, so the buffer is not reused.
		part := make([]byte, min(left, snapshotChunk))
		if _, err := io.ReadFull(f, part); err != nil {
			return internalError(err.Error())
		}
		left -= int64(len(part))
		err := stream.Send(&pb.SnapshotResponse{
			Header: header, RemainingBytes: uint64(left), Blob: part,
			Version: apiRelease(),
		})
		if err != nil {
			return err
		}
	}
	return nil
}

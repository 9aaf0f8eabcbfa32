package etcd

import (
	"context"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/api/v3/version"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Alarm implements pb.MaintenanceServer.
func (s *Server) Alarm(ctx context.Context, r *pb.AlarmRequest) (*pb.AlarmResponse, error) {
	resp := &pb.AlarmResponse{}
	unnamed := r.Action == pb.AlarmRequest_DEACTIVATE && r.Alarm == pb.AlarmType_NONE
	if unnamed { // etcd disarms nothing in this case
		if _, err := s.authorizeNow(replicaFirst(ctx), r); err != nil {
			return nil, err
		}
		r = &pb.AlarmRequest{}
	}
	if err := s.execute(ctx, r, resp, kv.FlagDelete); err != nil {
		return nil, err
	}
	if unnamed {
		resp.Alarms = nil
	}
	s.header(ctx, resp.Header)
	for _, a := range resp.Alarms {
		a.MemberID = s.cfg.Self // alarms are per keyspace, but clients disarm them by member
	}
	return resp, nil
}

// apiRelease returns the etcd API version in the form that etcd uses for its cluster and storage
// versions.
func apiRelease() string { return version.Cluster(version.Version) + ".0" }

// Status implements pb.MaintenanceServer.
func (s *Server) Status(ctx context.Context, r *pb.StatusRequest) (*pb.StatusResponse, error) {
	head, err := s.headOf(ctx)
	if err != nil {
		return nil, err
	}
	ctx = withLocalRead(ctx, memberRead)
	resp := &pb.StatusResponse{}
	if err := s.queryKeyspace(ctx, head, r, resp, true); err != nil {
		return nil, err
	}
	if err := s.authorizeAt(ctx, head, resp, r); err != nil {
		return nil, err
	}
	lost := s.leaders.isLost(head)
	if lost { // the replica may be below the floor
		resp.Header.Revision = max(resp.Header.Revision, s.cfg.Floors.find(head).load().revision)
	}
	s.header(ctx, resp.Header)
	resp.Version, resp.StorageVersion = version.Version, apiRelease()
	resp.DowngradeInfo = &pb.DowngradeInfo{}
	for i, alarm := range resp.Errors {
		resp.Errors[i] = fmt.Sprintf("memberID:%d alarm:%s", s.cfg.Self, alarm)
	}
	resp.RaftTerm, resp.RaftIndex = resp.Header.RaftTerm, uint64(resp.Header.Revision)
	resp.RaftAppliedIndex = resp.RaftIndex
	if lost {
		resp.Errors = append(resp.Errors, rpctypes.ErrNoLeader.Error())
		return resp, nil
	}
	resp.Leader = s.cfg.Self
	for _, m := range s.cfg.Backend.Members() {
		if m.Leads {
			resp.Leader = m.ID
		}
	}
	return resp, nil
}

const (
	// defragTimeout is how long Defragment waits for a keyspace to shrink to its quota.
	defragTimeout = 10 * time.Second
	// defragGrace is how long it waits for room below the quota, where a large put may have raised
	// the alarm. There may be no garbage left, so this must be well below etcdctl's timeout of 5 s.
	defragGrace = 2 * time.Second
)

// Defragment implements pb.MaintenanceServer. Nodes reclaim space automatically, but a client that
// has compacted a full keyspace expects to write once this returns, so it waits for the space.
func (s *Server) Defragment(
	ctx context.Context, r *pb.DefragmentRequest,
) (*pb.DefragmentResponse, error) {
	now, err := s.authorizeNow(replicaFirst(ctx), r)
	if err != nil {
		return nil, err
	}
	full := len(now.Errors) > 0 || now.DbSizeQuota > 0 && now.DbSize > now.DbSizeQuota
	for began := time.Now(); full && time.Since(began) < defragTimeout; {
		if err := s.query(ctx, &pb.StatusRequest{}, now, false); err != nil {
			return nil, err
		}
		room := int64(0)
		if len(now.Errors) > 0 && time.Since(began) < defragGrace { // NOSPACE
			room = min(now.DbSizeQuota/4, s.cfg.MaxRequestBytes)
		}
		if now.DbSizeQuota <= 0 || now.DbSize+room <= now.DbSizeQuota {
			break
		}
		pause := time.NewTimer(retryDelay)
		select {
		case <-pause.C:
		case <-ctx.Done():
			pause.Stop()
			return nil, contextError(ctx, ctx.Err())
		}
	}
	return &pb.DefragmentResponse{Header: s.header(ctx, now.Header)}, nil
}

// HashKV implements pb.MaintenanceServer.
func (s *Server) HashKV(ctx context.Context, r *pb.HashKVRequest) (*pb.HashKVResponse, error) {
	resp := &pb.HashKVResponse{}
	if err := s.query(replicaFirst(ctx), r, resp, false); err != nil {
		return nil, err
	}
	s.header(ctx, resp.Header)
	if resp.CompactRevision == 0 {
		resp.CompactRevision = -1 // etcd's value for "never compacted"
	}
	return resp, nil
}

// Hash implements pb.MaintenanceServer.
func (s *Server) Hash(ctx context.Context, _ *pb.HashRequest) (*pb.HashResponse, error) {
	r, err := s.HashKV(ctx, &pb.HashKVRequest{})
	if err != nil {
		return nil, err
	}
	return &pb.HashResponse{Header: r.Header, Hash: r.Hash}, nil
}

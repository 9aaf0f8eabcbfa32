package etcd

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"math/rand/v2"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// maxTTL is the maximum lease TTL in seconds, as in etcd.
const maxTTL = 9_000_000_000

// LeaseGrant implements pb.LeaseServer.
func (s *Server) LeaseGrant(
	ctx context.Context, r *pb.LeaseGrantRequest,
) (*pb.LeaseGrantResponse, error) {
	if r.TTL > maxTTL {
		return nil, rpctypes.ErrGRPCLeaseTTLTooLarge
	}
	chosen := r.ID != 0
	if !chosen { // the random ID differs on each retry, so identify retries by the original request
		ctx = context.WithValue(ctx, redirectKey{}, keyspace.Encode(r))
	}
	for {
		if !chosen {
			r.ID = rand.Int64N(1<<63-1) + 1
		}
		resp := &pb.LeaseGrantResponse{}
		err := s.execute(ctx, r, resp, 0)
		if errors.Is(err, rpctypes.ErrGRPCLeaseExist) && !chosen {
			continue
		}
		if err != nil {
			return nil, err
		}
		s.header(ctx, resp.Header)
		return resp, nil
	}
}

// LeaseRevoke implements pb.LeaseServer.
func (s *Server) LeaseRevoke(
	ctx context.Context, r *pb.LeaseRevokeRequest,
) (*pb.LeaseRevokeResponse, error) {
	resp := &pb.LeaseRevokeResponse{}
	if err := s.execute(ctx, r, resp, kv.FlagDelete); err != nil {
		return nil, err
	}
	if resp.Header == nil { // the leader ran the last of several steps itself
		now := &pb.StatusResponse{}
		if err := s.query(withoutRedirect(ctx), &pb.StatusRequest{}, now, true); err != nil {
			return nil, err
		}
		resp.Header = now.Header
	}
	s.header(ctx, resp.Header)
	return resp, nil
}

// LeaseKeepAlive implements pb.LeaseServer.
func (s *Server) LeaseKeepAlive(
	stream grpc.BidiStreamingServer[pb.LeaseKeepAliveRequest, pb.LeaseKeepAliveResponse],
) error {
	ctx := stream.Context()
	head, err := s.headOf(ctx)
	if err != nil {
		return err
	}
	monitored, err := s.openStream(ctx, head)
	if err != nil {
		return err
	}
	defer monitored.close()
	// Recv is interrupted only when the handler returns, so it needs its own goroutine.
	requests := make(chan *pb.LeaseKeepAliveRequest)
	s.running.Go(func() {
		for {
			r, err := stream.Recv()
			if err != nil {
				monitored.interrupt(err)
				return
			}
			select {
			case requests <- r:
			case <-ctx.Done():
				return
			}
		}
	})
	for err == nil {
		select {
		case r := <-requests:
			call := s.observeOnStream(ctx, r)
			err = s.renew(call, stream, head, r)
			call.end(nil, err)
		case err = <-monitored.ended:
		case <-ctx.Done():
			err = contextError(ctx, ctx.Err())
		}
	}
	switch {
	case errors.Is(err, io.EOF):
		return nil
	case errors.Is(err, rpctypes.ErrGRPCNoLeader) && fromClientV3(ctx):
		// On a "no leader" error, clientv3 stops renewing the leases whose owners require a leader,
		// even though another node may have one. Redirect the client instead. If it returns to this
		// node, openStream returns "no leader".
		return errRedirect
	}
	return err
}

// renew renews a lease and sends the response.
func (s *Server) renew(
	ctx context.Context, stream pb.Lease_LeaseKeepAliveServer, head []byte,
	r *pb.LeaseKeepAliveRequest,
) error {
	// Read the revision first, so that the lease is known to have existed at that revision.
	now, err := s.queryStatus(ctx, head)
	if err == nil {
		err = s.authorizeAt(context.WithValue(ctx, urgentKey{}, true), head, now, r)
	}
	if err != nil {
		return err
	}
	id := r.ID
	granted, _, err := s.leaseTTL(ctx, id, true)
	if err == nil && granted < 0 {
		granted, err = s.recheckLease(ctx, head, id)
	}
	if err != nil {
		return err
	}
	return stream.Send(&pb.LeaseKeepAliveResponse{
		Header: s.header(ctx, now.Header), ID: id, TTL: max(granted, 0),
	})
}

// recheckLease handles a keep-alive that did not find its lease. A keep-alive reads only the
// lease's row, so that leases survive a restore of any length. But a missing row may just not be
// restored yet, and a client that is told so abandons its lease. A query fails with a retryable
// error until the restore has finished.
func (s *Server) recheckLease(ctx context.Context, head []byte, id int64) (int64, error) {
	lease := &pb.LeaseTimeToLiveResponse{}
	_, err := s.callUnchecked(context.WithValue(ctx, urgentKey{}, true), &kv.Request{
		Verb: kv.VerbAsk, Key: head, Value: keyspace.Encode(&pb.LeaseTimeToLiveRequest{ID: id}),
		Limit: kv.ShortQuery,
	}, lease)
	if err != nil || lease.GrantedTTL <= 0 {
		return -1, err
	}
	granted, _, err := s.leaseTTL(ctx, id, true)
	return granted, err
}

// leaseTTL returns the granted and remaining TTL of a lease in seconds. If on is true, it also
// renews the lease. Both results are -1 if the lease does not exist.
func (s *Server) leaseTTL(ctx context.Context, id int64, on bool) (granted, left int64, err error) {
	head, err := s.headOf(ctx)
	if err != nil {
		return 0, 0, err
	}
	r := &kv.Request{Verb: kv.VerbKeepAlive, Key: keyspace.LeaseRow(head, id)}
	if on {
		r.Limit = kv.RenewLease
	}
	resp, err := s.send(ctx, head, r)
	switch {
	case err != nil:
		return 0, 0, err
	case resp.Code == kv.CodeNotFound:
		return -1, -1, nil
	case resp.Code != kv.CodeOK:
		return 0, 0, toEtcdError(resp)
	}
	ttl, _ := binary.Uvarint(resp.Value)
	return int64(ttl), resp.SecondsLeft(), nil
}

// LeaseTimeToLive implements pb.LeaseServer.
func (s *Server) LeaseTimeToLive(
	ctx context.Context, r *pb.LeaseTimeToLiveRequest,
) (*pb.LeaseTimeToLiveResponse, error) {
	resp := &pb.LeaseTimeToLiveResponse{}
	if err := s.query(ctx, r, resp, false); err != nil {
		return nil, err
	}
	if resp.GrantedTTL > 0 {
		_, left, err := s.leaseTTL(ctx, r.ID, false)
		if err != nil {
			return nil, err
		}
		if resp.TTL = left; left < 0 {
			resp.GrantedTTL, resp.Keys = 0, nil
		}
	}
	s.header(ctx, resp.Header)
	return resp, nil
}

// LeaseLeases implements pb.LeaseServer.
func (s *Server) LeaseLeases(
	ctx context.Context, r *pb.LeaseLeasesRequest,
) (*pb.LeaseLeasesResponse, error) {
	resp := &pb.LeaseLeasesResponse{}
	if err := s.query(allowLocalRead(ctx), r, resp, false); err != nil {
		return nil, err
	}
	s.header(ctx, resp.Header)
	return resp, nil
}

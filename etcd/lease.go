package etcd

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"math/rand/v2"
	"sync"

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
	renewing, cancel := context.WithCancel(unmetered(ctx))
	defer cancel()
	renewals := s.newPipeline(ctx, func(err error) {
		monitored.interrupt(err)
		cancel()
	})
	defer renewals.close()
	// Recv is interrupted only when the handler returns, so it needs its own goroutine.
	s.running.Go(func() {
		monitored.interrupt(s.receiveRenewals(renewing, stream, head, renewals))
	})
	select {
	case err = <-monitored.ended:
	case <-ctx.Done():
		err = contextError(ctx, ctx.Err())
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

// receiveRenewals handles the requests of a stream until it ends.
func (s *Server) receiveRenewals(
	ctx context.Context, stream pb.Lease_LeaseKeepAliveServer, head []byte, renewals *pipeline,
) error {
	for {
		r, err := stream.Recv()
		if err != nil {
			renewals.flush() // a client that has half-closed the stream still gets its responses
			return err
		}
		r = &pb.LeaseKeepAliveRequest{ID: r.ID} // unknown fields may be large
		accepted := renewals.submit(false, func() func() error {
			call := s.observeOnStream(ctx, r)
			resp, err := s.renew(call, head, r)
			call.end(nil, err)
			return func() error {
				if err != nil || renewals.failed {
					return err
				}
				return stream.Send(resp)
			}
		})
		if !accepted {
			return nil
		}
	}
}

// renew renews a lease. As in etcd, the revision and the permissions come from the node's own
// state. The renewal does not: only the leader grants it, and then proves that it still leads (see
// ranges/session.go). Renewals may overtake each other, because none can shorten a deadline. Each
// starts after its request has arrived, so the TTL counts from no earlier than the client assumes.
func (s *Server) renew(
	ctx context.Context, head []byte, r *pb.LeaseKeepAliveRequest,
) (*pb.LeaseKeepAliveResponse, error) {
	// Read the revision first, so that the lease is known not to have ended by that revision.
	local := replicaFirst(context.WithValue(ctx, urgentKey{}, true))
	now, err := s.queryStatus(local, head)
	if err == nil {
		err = s.authorizeAt(local, head, now, r)
	}
	if err != nil {
		return nil, err
	}
	if now.IsLearner {
		// The keyspace follows a migration. The source would not learn of the renewal, and could
		// give the holder's lock to another client. A lagging replica only causes a retry.
		return nil, keyspace.MigratingError()
	}
	granted, _, err := s.leaseTTL(ctx, r.ID, true)
	if err == nil && granted < 0 {
		granted, err = s.recheckLease(ctx, head, r.ID)
	}
	return reply(&pb.LeaseKeepAliveResponse{
		Header: s.header(ctx, now.Header), ID: r.ID, TTL: max(granted, 0),
	}, err)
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
	// The remaining time is read concurrently. That has no effect, and the caller gets it only if
	// the query is authorized.
	var left int64
	var leftErr error
	var reading sync.WaitGroup
	defer reading.Wait()
	aside, cancel := context.WithCancel(withoutRedirect(untraced(ctx)))
	defer cancel()
	reading.Go(func() { _, left, leftErr = s.leaseTTL(aside, r.ID, false) })
	resp := &pb.LeaseTimeToLiveResponse{}
	if err := s.query(ctx, r, resp, false); err != nil {
		return nil, err
	}
	if resp.GrantedTTL > 0 {
		reading.Wait()
		if leftErr == nil && left < 0 { // the lease may have been granted or restored in between
			_, left, leftErr = s.leaseTTL(ctx, r.ID, false)
		}
		if leftErr != nil {
			return nil, leftErr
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
	if err := s.query(withLocalRead(ctx, memberRead), r, resp, false); err != nil {
		return nil, err
	}
	s.header(ctx, resp.Header)
	return resp, nil
}

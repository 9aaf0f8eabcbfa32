package etcd

import (
	"bytes"
	"context"
	"io"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// renewals is a keep-alive stream that renews the leases 1 to n, and is then half-closed.
type renewals struct {
	grpc.ServerStream
	t                 *testing.T
	n, sent, received int64
}

func (r *renewals) Context() context.Context { return r.t.Context() }

func (r *renewals) Recv() (*pb.LeaseKeepAliveRequest, error) {
	if r.sent == r.n {
		return nil, io.EOF
	}
	r.sent++
	return &pb.LeaseKeepAliveRequest{ID: r.sent}, nil
}

func (r *renewals) Send(resp *pb.LeaseKeepAliveResponse) error {
	if r.received++; resp.ID != r.received {
		r.t.Errorf("response %d is for lease %d", r.received, resp.ID)
	}
	return nil
}

func slowRenewal(id int64, delay time.Duration) func(*kv.Request) time.Duration {
	return func(r *kv.Request) time.Duration {
		if bytes.Equal(r.Key, keyspace.LeaseRow(kv.KeyspaceHead(DefaultKeyspace), id)) {
			return delay
		}
		return farTrip
	}
}

func TestRenewalsOverlapAndAreAnsweredInOrder(t *testing.T) {
	t.Parallel()
	withFollower(t, func(t *testing.T, f *follower, s *Server) {
		stream := &renewals{t: t, n: 100}
		for id := range stream.n / 2 { // the others take one more round trip, to recheck them
			do(t, f.leader.LeaseGrant, &pb.LeaseGrantRequest{ID: 2*id + 2, TTL: 5})
		}
		f.takes(3, "renewals without a replica", func() {
			expectError(t, "the stream", s.LeaseKeepAlive(stream), nil)
		})
		if stream.received != stream.n {
			t.Errorf("%d of %d renewals were answered", stream.received, stream.n)
		}
	})
}

func TestNoRenewalIsAnsweredAfterOneThatFailed(t *testing.T) {
	t.Parallel()
	withFollower(t, func(t *testing.T, f *follower, s *Server) {
		f.delay = slowRenewal(3, time.Hour)
		stream := &renewals{t: t, n: 5}
		expectError(t, "the stream", s.LeaseKeepAlive(stream), rpctypes.ErrGRPCTimeout)
		if stream.received != 2 {
			t.Errorf("%d renewals were answered, want 2", stream.received)
		}
	})
}

func TestRequestsInProgressAreBoundedByStreamAndByPort(t *testing.T) {
	t.Parallel()
	withFollower(t, func(t *testing.T, f *follower, s *Server) {
		const probes = 1
		perPort := s.requestLimit() / pipelinedShare
		for _, c := range []struct{ streams, want int }{{1, streamWindow}, {3, perPort + 3}} {
			var streams sync.WaitGroup
			for range c.streams {
				streams.Go(func() {
					expectError(t, "the stream", s.LeaseKeepAlive(&renewals{t: t, n: streamWindow + 100}), nil)
				})
			}
			streams.Wait()
			f.counting.Lock()
			if f.peak < c.want-c.streams || f.peak > c.want+probes {
				t.Errorf("%d streams had %d requests in progress, want %d", c.streams, f.peak, c.want)
			}
			f.counting.Unlock()
		}
	})
}

// unread is a keep-alive stream whose client sends a request in every interval, and never reads.
type unread struct {
	renewals
	interval time.Duration
}

func (u *unread) Recv() (*pb.LeaseKeepAliveRequest, error) {
	select {
	case <-time.After(u.interval):
		return u.renewals.Recv()
	case <-u.Context().Done():
		return nil, u.Context().Err()
	}
}

func (u *unread) Send(*pb.LeaseKeepAliveResponse) error {
	<-u.Context().Done()
	return u.Context().Err()
}

func TestStreamsThatAreNotReadDoNotSlowOthers(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		streams  int
		interval time.Duration
	}{"a few with bursts": {4, 0}, "many that send steadily": {100, time.Second}} {
		t.Run(name, func(t *testing.T) {
			withFollower(t, func(t *testing.T, f *follower, s *Server) {
				stream := &renewals{t: t, n: 100}
				for id := range stream.n {
					do(t, f.leader.LeaseGrant, &pb.LeaseGrantRequest{ID: id + 1, TTL: 5})
				}
				for range c.streams {
					stalled := &unread{renewals{t: t, n: 2 * streamWindow}, c.interval}
					s.running.Go(func() { _ = s.LeaseKeepAlive(stalled) })
					time.Sleep(time.Second)
				}
				time.Sleep(streamWindow * c.interval)
				synctest.Wait()
				f.takes(2, "renewals without a replica", func() {
					expectError(t, "the stream", s.LeaseKeepAlive(stream), nil)
				})
			})
		})
	}
}

func TestWatchRequestsOverlapAndTakeEffectInOrder(t *testing.T) {
	t.Parallel()
	withFollower(t, func(t *testing.T, f *follower, s *Server) {
		const watches = 40
		w := open(t, s)
		f.takes(1, "watches without a replica", func() {
			for id := range int64(watches) {
				create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("k")}}
				cancel := &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}}
				w.requests <- &pb.WatchRequest{RequestUnion: create}
				w.requests <- &pb.WatchRequest{RequestUnion: cancel}
			}
			for i := range int64(2 * watches) {
				if r := w.next(t); r.WatchId != i/2 || r.Canceled != (i%2 == 1) {
					t.Fatalf("response %d is %v", i, r)
				}
			}
		})
	})
}

package etcd

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// callIn sends a request to a keyspace through the interceptor.
func callIn(ctx context.Context, s *Server, keyspace string) error {
	ctx = metadata.NewIncomingContext(ctx, metadata.Pairs(":authority", keyspace+".keyspace"))
	_, err := s.unary(ctx, &pb.PutRequest{}, &grpc.UnaryServerInfo{},
		func(context.Context, any) (any, error) { return nil, nil })
	return err
}

func TestRateLimitIsPerKeyspace(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := New(Config{UserRate: 100})
		began := time.Now()
		for range 1000 {
			if err := callIn(t.Context(), s, "busy"); err != nil {
				t.Fatal(err)
			}
		}
		if took := time.Since(began); took < 9*time.Second || took > 10*time.Second {
			t.Errorf("a thousand calls took %s", took)
		}
		answers := make(chan error, 300)
		for range cap(answers) {
			go func() { answers <- callIn(t.Context(), s, "busy") }()
		}
		synctest.Wait()
		refused := len(answers)
		began = time.Now()
		if err := callIn(t.Context(), s, "quiet"); err != nil || time.Since(began) != 0 {
			t.Errorf("another keyspace waited for %s: %v", time.Since(began), err)
		}
		for i := range cap(answers) {
			if err := <-answers; errors.Is(err, rpctypes.ErrGRPCRequestTooManyRequests) != (i < refused) {
				t.Fatalf("response %d: %v", i, err)
			}
		}
		if refused < 199 || refused > 201 {
			t.Errorf("%d calls were rejected immediately from a three-second burst", refused)
		}
	})
}

func TestCallsWithShortDeadlinesGetTheirRate(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := New(Config{UserRate: 100})
		var served atomic.Int64
		var calls sync.WaitGroup
		for range 5000 { // in ten seconds
			calls.Go(func() {
				ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
				defer cancel()
				if callIn(ctx, s, "busy") == nil {
					served.Add(1)
				}
			})
			<-time.After(2 * time.Millisecond)
		}
		if calls.Wait(); served.Load() < 950 || served.Load() > 1050 {
			t.Errorf("%d were served", served.Load())
		}
	})
}

func TestARangeThatIsStreamedCountsAndAWatchDoesNot(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		for _, info := range []*grpc.StreamServerInfo{
			{FullMethod: pb.KV_RangeStream_FullMethodName},
			{FullMethod: pb.Watch_Watch_FullMethodName, IsClientStream: true},
		} {
			s, began := New(Config{UserRate: 10}), time.Now()
			for range 20 {
				err := s.stream(nil, oneCaller{}, info, func(_ any, s grpc.ServerStream) error {
					return s.SendMsg(nil)
				})
				if err != nil {
					t.Fatal(err)
				}
			}
			if took := time.Since(began); took < time.Second != info.IsClientStream {
				t.Errorf("20 calls of %s took %s", info.FullMethod, took)
			}
		}
	})
}

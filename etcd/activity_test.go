package etcd

import (
	"context"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/flotilla-kv/flotilla/internal/activity"
	"github.com/flotilla-kv/flotilla/server/muxport"
)

// BenchmarkInterceptor measures what recording adds to a get on a node without access control: the
// difference between its two cases.
func BenchmarkInterceptor(b *testing.B) {
	s := New(Config{})
	client := s.cfg.Activity.Connect(activity.Origin{Protocol: activity.Etcd})
	defer client.Close()
	ctx := peer.NewContext(b.Context(), &peer.Peer{LocalAddr: &muxport.Addr{Client: client}})
	ctx = metadata.NewIncomingContext(ctx, metadata.Pairs(":authority", "127.0.0.1:2379"))
	req := &pb.RangeRequest{Key: []byte("/registry/pods/default/web")}
	info := &grpc.UnaryServerInfo{FullMethod: pb.KV_Range_FullMethodName}
	handle := func(ctx context.Context, _ any) (any, error) {
		_, err := s.headOf(ctx)
		return nil, err
	}
	b.Run("bare", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			_, _ = handle(ctx, req)
		}
	})
	b.Run("recorded", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			_, _ = s.unary(ctx, req, info, handle)
		}
	})
}

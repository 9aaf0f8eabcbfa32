package etcd

import (
	"math"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/proto/framecodec"
	"github.com/flotilla-kv/flotilla/server/membudget"
)

const (
	// These are etcd's defaults. A paused client answers no pings, and many clients do not resume a
	// broken watch. TCP keep-alives, which the client's kernel answers, detect a dead host sooner.
	pingInterval = 2 * time.Hour
	pingTimeout  = 20 * time.Second

	// maxMessageBytes bounds a request, before and after decompression. It admits any request that
	// a keyspace may allow, and somewhat larger ones get etcd's error instead of gRPC's.
	maxMessageBytes = 2 * keyspace.HighestRequestBytes
)

// transportOptions returns the settings in which an etcd port differs from a node's other ports.
func transportOptions(memory *membudget.Budget, secure bool) []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.ForceServerCodecV2(framecodec.Codec{}),
		grpc.StaticStreamWindowSize(memory.CallWindow()),
		grpc.WriteBufferSize(membudget.WriteBuffer),
		grpc.ReadBufferSize(membudget.ReadBuffer(secure)),
		grpc.MaxRecvMsgSize(maxMessageBytes),
		grpc.MaxSendMsgSize(math.MaxInt32), // see MaxResponseBytes
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: pingInterval, Timeout: pingTimeout}),
		// This makes gRPC accept the encoding. Package membudget decompresses.
		//lint:ignore SA1019 the replacement would enable gzip on every port of the process
		grpc.RPCDecompressor(grpc.NewGZIPDecompressor()),
	}
}

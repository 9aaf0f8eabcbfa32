package rpc

import (
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"

	"github.com/flotilla-kv/flotilla/internal/netdial"
	"github.com/flotilla-kv/flotilla/internal/rawconn"
	"github.com/flotilla-kv/flotilla/proto/framecodec"
)

// Connection limits. gRPC's defaults for the first four are unlimited, or so high that one caller
// can exhaust a node.
const (
	// MaxConcurrentStreams is a server's limit per connection.
	MaxConcurrentStreams = 1000
	// MaxMessageBytes limits messages in both directions. It fits a client frame (32 MiB) or a Raft
	// message with the largest entry, plus headers.
	MaxMessageBytes = 40 << 20

	handshakeTimeout   = 10 * time.Second
	maxHeaderListBytes = 16 << 10
	connectTimeout     = 2 * time.Second

	// Both flow-control windows are set, because setting only one disables gRPC's dynamic window
	// sizing and leaves the other at 64 KB.
	streamWindowBytes     = 4 << 20
	connectionWindowBytes = 16 << 20
	socketBufferBytes     = 128 << 10

	// grpc-go raises a client's ping interval to at least 10 s. The timeout doubles as the TCP user
	// timeout, which closes a connection whose data stays unacknowledged. Peer streams detect
	// failures sooner; see silenceLimit.
	clientPingInterval = 10 * time.Second
	clientPingTimeout  = 4 * time.Second
	serverPingInterval = 10 * time.Second
	serverPingTimeout  = 5 * time.Second
	// minClientPing is the shortest ping interval that a server tolerates before it disconnects the
	// client with too_many_pings.
	minClientPing = 5 * time.Second

	reconnectMin = 10 * time.Millisecond
	reconnectMax = time.Second
)

// NodeWindow is the flow-control window of streams between nodes, which need a large one on a long
// link. gRPC must choose a connection's window before its first call, so the odd size identifies
// the caller as a node.
const NodeWindow = streamWindowBytes + 1

// AsNode makes a connection offer NodeWindow, and so get it in return.
func AsNode() grpc.DialOption { return grpc.WithInitialWindowSize(NodeWindow) }

// dialPeer connects to a peer, for Raft messages or a snapshot.
func (t *Transport) dialPeer(addr string) (*grpc.ClientConn, error) {
	return Dial(addr, append([]grpc.DialOption{AsNode()}, t.cfg.Dial...)...)
}

// NewServer returns a gRPC server with explicit limits that handles both raw frames and protobuf
// (see framecodec). It keeps idle connections open, because batch and Raft streams may be quiet for
// hours.
func NewServer(opts ...grpc.ServerOption) *grpc.Server {
	return grpc.NewServer(append([]grpc.ServerOption{
		grpc.ForceServerCodecV2(framecodec.Codec{}),
		grpc.MaxConcurrentStreams(MaxConcurrentStreams),
		grpc.MaxRecvMsgSize(MaxMessageBytes),
		grpc.MaxSendMsgSize(MaxMessageBytes),
		grpc.ConnectionTimeout(handshakeTimeout),
		grpc.MaxHeaderListSize(maxHeaderListBytes),
		grpc.InitialWindowSize(streamWindowBytes),
		grpc.InitialConnWindowSize(connectionWindowBytes),
		grpc.ReadBufferSize(socketBufferBytes),
		grpc.WriteBufferSize(socketBufferBytes),
		grpc.KeepaliveParams(keepalive.ServerParameters{
			Time: serverPingInterval, Timeout: serverPingTimeout,
		}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{
			MinTime: minClientPing, PermitWithoutStream: true,
		}),
	}, opts...)...)
}

// Dial returns a lazily established connection whose settings match NewServer. It ignores proxies
// in the environment and resolves the address on every attempt. The caller must close it.
func Dial(addr string, opts ...grpc.DialOption) (*grpc.ClientConn, error) {
	conn, err := grpc.NewClient("passthrough:///"+addr, append([]grpc.DialOption{
		grpc.WithTransportCredentials(rawconn.Credentials(insecure.NewCredentials())),
		grpc.WithDefaultCallOptions(
			grpc.ForceCodecV2(framecodec.Codec{}),
			grpc.MaxCallRecvMsgSize(MaxMessageBytes),
			grpc.MaxCallSendMsgSize(MaxMessageBytes),
		),
		grpc.WithInitialWindowSize(streamWindowBytes),
		grpc.WithInitialConnWindowSize(connectionWindowBytes),
		grpc.WithReadBufferSize(socketBufferBytes),
		grpc.WithWriteBufferSize(socketBufferBytes),
		grpc.WithMaxHeaderListSize(maxHeaderListBytes),
		grpc.WithNoProxy(),
		grpc.WithContextDialer(netdial.Dial),
		grpc.WithDisableRetry(),
		grpc.WithDisableServiceConfig(),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{
			Time: clientPingInterval, Timeout: clientPingTimeout, PermitWithoutStream: true,
		}),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{
				BaseDelay: reconnectMin, Multiplier: 2, Jitter: 0.3, MaxDelay: reconnectMax,
			},
			MinConnectTimeout: connectTimeout,
		}),
	}, opts...)...)
	if err != nil {
		return nil, fmt.Errorf("dial %s: %w", addr, err)
	}
	return conn, nil
}

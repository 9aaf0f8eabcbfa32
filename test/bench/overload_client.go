package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"math"
	"net"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
)

const (
	// A large read is a list on the etcd API. The other protocols would divide a list into several
	// calls, so they read one value.
	readBytes, listKeys = 4_000_000, 40
	largeKey, smallKey  = "large", "small"
	// linkBuffer is a slow link's burst and its receive buffer. A larger buffer would take the
	// response out of the node's memory.
	linkBuffer = 128 << 10
)

// link is the network between one client and the node.
type link struct {
	bytesPerSecond float64 // toward the client; 0 for no limit
	deadline       time.Duration
}

func links() map[string]link {
	return map[string]link{"fast": {0, time.Second}, "slow": {5e6, 2 * time.Second}}
}

// clientsFor returns the number of clients for an open loop. A slow link is idle again before its
// next call, even if the node began a response just before the deadline.
func (l link) clientsFor(callsPerSecond float64) int {
	const fastClients = 64
	if l.bytesPerSecond == 0 {
		return fastClients
	}
	return int(math.Ceil(callsPerSecond * (l.deadline.Seconds() + readBytes/l.bytesPerSecond)))
}

// dialer returns the dialer of one client. All of its connections share one link.
func (l link) dialer() grpc.DialOption {
	limiter := rate.NewLimiter(rate.Limit(l.bytesPerSecond), linkBuffer)
	return grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		if err != nil || l.bytesPerSecond == 0 {
			return conn, err
		}
		return slowConn{conn, limiter}, conn.(*net.TCPConn).SetReadBuffer(linkBuffer)
	})
}

type slowConn struct {
	net.Conn
	limiter *rate.Limiter
}

func (c slowConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p[:min(len(p), linkBuffer/2)])
	time.Sleep(c.limiter.ReserveN(time.Now(), n).Delay())
	return n, err
}

// sizeCodec decodes a response to its length, which keeps the load tool cheaper than the node.
type sizeCodec struct{ encoding.CodecV2 }

func (sizeCodec) Unmarshal(data mem.BufferSlice, into any) error {
	*into.(*int) = data.Len()
	return nil
}

func (s *store) dial(l link) *grpc.ClientConn { return s.b.dial(s.endpoints[0], l) }

func (b *bench) dial(address string, l link) *grpc.ClientConn {
	conn, err := grpc.NewClient("passthrough:///"+address, l.dialer(),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	b.must(err)
	b.Cleanup(func() { _ = conn.Close() })
	return conn
}

// loadLargeRead writes the data of a largeRead.
func (s *store) loadLargeRead() {
	data := make([]byte, readBytes)
	_, _ = rand.Read(data) // never fails
	if s.protocol != "etcd" {
		c := s.Open()
		for key, value := range map[string][]byte{largeKey: data, smallKey: data[:1]} {
			_, err := c.Put(s.b.ctx, []byte(key), value)
			s.b.must(err)
		}
		return
	}
	const size = readBytes / listKeys
	c := pb.NewKVClient(s.dial(link{}))
	for i := range listKeys {
		put := &pb.PutRequest{Key: fmt.Append(nil, largeKey, i), Value: data[i*size:][:size]}
		_, err := c.Put(s.b.ctx, put)
		s.b.must(err)
	}
}

// largeRead reads readBytes through one client.
type largeRead func(context.Context) error

// openReaders connects n clients, each over its own link.
func (s *store) openReaders(l link, n int) (clients []largeRead) {
	for range n {
		read := s.openReader(l)
		_, err := read(s.b.ctx, []byte(smallKey)) // connects before the measurement
		s.b.must(err)
		clients = append(clients, func(ctx context.Context) error {
			size, err := read(ctx, []byte(largeKey))
			if err == nil && size < readBytes {
				return fmt.Errorf("the response has only %d of %d bytes", size, readBytes)
			}
			return err
		})
	}
	return clients
}

func (s *store) openReader(l link) func(ctx context.Context, key []byte) (size int, err error) {
	if s.protocol == "flotilla" {
		c, err := client.Open(s.b.ctx, s.endpoints, client.WithDialOptions(l.dialer()))
		s.b.must(err)
		s.b.Cleanup(func() { _ = c.Close() })
		return func(ctx context.Context, key []byte) (int, error) {
			r, err := c.Get(ctx, key)
			return len(r.Value), err
		}
	}
	conn, codec := s.dial(l), grpc.ForceCodecV2(sizeCodec{encoding.GetCodecV2("proto")})
	return func(ctx context.Context, key []byte) (size int, err error) {
		method := apipb.KV_Read_FullMethodName
		var request any = &apipb.ReadRequest{Keys: [][]byte{key}}
		if s.protocol == "etcd" {
			method = pb.KV_Range_FullMethodName
			request = &pb.RangeRequest{Key: key, RangeEnd: client.PrefixEnd(key)}
		}
		err = conn.Invoke(ctx, method, request, &size, codec)
		return size, err
	}
}

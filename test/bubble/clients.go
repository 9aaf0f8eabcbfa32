package bubble

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// The ports of every node, to be appended to Name or Node.IP.
const (
	NativePort = ":7001"
	HTTPPort   = ":7101"
	APIPort    = ":7201"
	EtcdPort   = ":2379"
)

// Dialer returns the option that makes a Go client run on this host.
func (h *Host) Dialer() client.Option {
	return client.WithDialOptions(grpc.WithContextDialer(h.Dial))
}

// Connect opens a Go client for hosts such as Name or Site.IPs. The caller must close it.
func (h *Host) Connect(ctx context.Context, hosts ...string) (*client.Client, error) {
	return client.Open(ctx, endpoints(hosts), h.Dialer())
}

func endpoints(hosts []string) (list []string) {
	for _, host := range hosts {
		list = append(list, host+NativePort)
	}
	return list
}

// Open is like Connect, but an error fails the test, and the test's end closes the client.
func (h *Host) Open(hosts ...string) *client.Client {
	h.w.t.Helper()
	c, err := h.Connect(h.w.t.Context(), hosts...)
	h.w.check(err)
	h.w.t.Cleanup(func() { _ = c.Close() })
	return c
}

// GRPC returns a connection to host:port, whose calls wait until it is established. The test's end
// closes it.
func (h *Host) GRPC(addr string, opts ...grpc.DialOption) *grpc.ClientConn {
	conn, err := grpc.NewClient("passthrough:///"+addr, append([]grpc.DialOption{
		grpc.WithContextDialer(h.Dial), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.WaitForReady(true)),
	}, opts...)...)
	h.w.check(err)
	h.w.t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// API returns a client of the public API at Name or at a Node.IP.
func (h *Host) API(host string, opts ...grpc.DialOption) apipb.KVClient {
	return apipb.NewKVClient(h.GRPC(host+APIPort, opts...))
}

// Etcd is a client of one keyspace.
type Etcd struct {
	pb.KVClient
	pb.LeaseClient
	pb.WatchClient
	Conn *grpc.ClientConn
}

// Etcd returns a client of the etcd API at Name or at a Node.IP.
func (h *Host) Etcd(host, keyspace string, opts ...grpc.DialOption) Etcd {
	conn := h.GRPC(host+EtcdPort, append(opts, grpc.WithAuthority(keyspace+".keyspace:1"))...)
	return Etcd{pb.NewKVClient(conn), pb.NewLeaseClient(conn), pb.NewWatchClient(conn), conn}
}

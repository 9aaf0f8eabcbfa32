package process

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/http"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// protocol is one way to reach a site. Only the Go client tries another node. The others get no more
// than net/http and gRPC do by themselves, on a new connection to the same node.
type protocol interface {
	// get returns nil for a missing key.
	get(ctx context.Context, key string) ([]byte, error)
	// put writes a key, which expires unless ttl is 0.
	put(ctx context.Context, key string, value []byte, ttl time.Duration) error
	// watch reports the values that are put after a position, or from now on if that is 0, and
	// advances the position. It returns nil if it has ended because its node is stopping.
	watch(ctx context.Context, prefix string, position *atomic.Uint64, see func(value []byte)) error
}

// tenantClients are one user's connections to a site.
type tenantClients struct {
	site      *enduringSite
	db        *client.Client
	web       *http.Client
	api, etcd map[*member]*grpc.ClientConn
}

type (
	nativeProtocol struct{ *tenantClients }
	grpcProtocol   struct{ *tenantClients }
	httpProtocol   struct{ grpcProtocol }
	etcdProtocol   struct{ *tenantClients }
)

func viaNative(c *tenantClients) protocol { return nativeProtocol{c} }
func viaGRPC(c *tenantClients) protocol   { return grpcProtocol{c} }
func viaHTTP(c *tenantClients) protocol   { return httpProtocol{grpcProtocol{c}} }
func viaEtcd(c *tenantClients) protocol   { return etcdProtocol{c} }

func (s *enduringSite) clientsOf(user string) *tenantClients {
	if c := s.clients[user]; c != nil {
		return c
	}
	e := s.e
	c := &tenantClients{
		site: s, web: e.httpClient(user, e.network.hub()),
		api: map[*member]*grpc.ClientConn{}, etcd: map[*member]*grpc.ClientConn{},
	}
	dialer := grpc.WithContextDialer(dial(e.network.hub()))
	var err error
	c.db, err = client.Open(e.t.Context(), s.Endpoints(),
		client.WithCertificate(e.certs(), user), client.WithDialOptions(dialer))
	e.must(err)
	e.t.Cleanup(func() { _ = c.db.Close() })
	// A node that is back in rotation must not wait for a long backoff.
	reconnect := grpc.ConnectParams{Backoff: backoff.DefaultConfig, MinConnectTimeout: requestTimeout}
	reconnect.Backoff.MaxDelay = time.Second
	// Without this, a connection that a partition has left in TCP's backoff stalls long after it.
	probes := keepalive.ClientParameters{Time: 30 * time.Second, Timeout: requestTimeout}
	connect := func(at string, options ...grpc.DialOption) *grpc.ClientConn {
		conn, err := grpc.NewClient("passthrough:///"+at, append(options, dialer, grpc.WithConnectParams(reconnect),
			grpc.WithKeepaliveParams(probes),
			grpc.WithTransportCredentials(credentials.NewTLS(e.tlsConfig(user))),
			grpc.WithDefaultCallOptions(grpc.WaitForReady(true)))...)
		e.must(err)
		e.t.Cleanup(func() { _ = conn.Close() })
		return conn
	}
	for _, m := range s.members {
		c.api[m], c.etcd[m] = connect(m.api), connect(m.etcd, grpc.WithAuthority(enduringKeyspace+".keyspace"))
	}
	s.clients[user] = c
	return c
}

// named adds the machine to an error.
func (m *member) named(err error) error {
	if err != nil {
		return fmt.Errorf("machine %d: %w", m.ID, err)
	}
	return nil
}

// watchEnded returns the error of a watch, unless the member has announced that it will stop.
func (m *member) watchEnded(ctx context.Context, err error) error {
	if ctx.Err() == nil && !m.inRotation.Load() {
		return nil
	}
	return m.named(err)
}

func (c nativeProtocol) get(ctx context.Context, key string) ([]byte, error) {
	r, err := c.db.Get(ctx, []byte(key))
	if errors.Is(err, client.ErrNotFound) {
		return nil, nil
	}
	return r.Value, err
}

func (c nativeProtocol) put(ctx context.Context, key string, value []byte, ttl time.Duration) error {
	var options []client.CompareOption
	if ttl > 0 {
		options = append(options, client.TTL(ttl))
	}
	_, err := c.db.PutWith(ctx, []byte(key), value, options...)
	return err
}

func (c nativeProtocol) watch(
	ctx context.Context, prefix string, position *atomic.Uint64, see func([]byte),
) error {
	var options []client.WatchOption
	if after := position.Load(); after != 0 {
		options = append(options, client.AfterVersion(client.Version(after)))
	}
	for batch, err := range c.db.WatchPrefix(ctx, []byte(prefix), options...) {
		if err != nil {
			return err
		}
		for _, event := range batch.Events {
			see(event.Value)
		}
		position.Store(uint64(batch.Version))
	}
	return errors.New("the watch has ended without an error")
}

func (c grpcProtocol) get(ctx context.Context, key string) ([]byte, error) {
	m := c.site.pick()
	r, err := apipb.NewKVClient(c.api[m]).Read(ctx, &apipb.ReadRequest{Keys: [][]byte{[]byte(key)}})
	if len(r.GetRows()) == 0 {
		return nil, m.named(err)
	}
	return r.Rows[0].Value, nil
}

func (c grpcProtocol) put(ctx context.Context, key string, value []byte, ttl time.Duration) error {
	m, write := c.site.pick(), &apipb.Write{Key: []byte(key), Operation: &apipb.Write_Put{Put: value}}
	if ttl > 0 {
		write.Lifetime = &apipb.Write_TtlMs{TtlMs: uint64(ttl.Milliseconds())}
	}
	_, err := apipb.NewKVClient(c.api[m]).Commit(ctx, &apipb.CommitRequest{Writes: []*apipb.Write{write}})
	return m.named(err)
}

func (c grpcProtocol) watch(
	ctx context.Context, prefix string, position *atomic.Uint64, see func([]byte),
) error {
	m := c.site.pick()
	stream, err := apipb.NewKVClient(c.api[m]).Watch(ctx,
		&apipb.WatchRequest{Span: &apipb.Span{Prefix: []byte(prefix)}, After: position.Load()})
	var events []*apipb.Event
	for err == nil {
		var r *apipb.WatchResponse
		r, err = stream.Recv()
		if events = append(events, r.GetEvents()...); r.GetVersion() != 0 {
			for _, event := range events {
				see(event.Value)
			}
			events = nil
			position.Store(r.Version)
		}
	}
	return m.watchEnded(ctx, err)
}

func (c httpProtocol) url(key string) string {
	return "https://" + c.site.pick().api + "/v1/keys/" + key
}

func (c httpProtocol) get(ctx context.Context, key string) ([]byte, error) {
	return fetch(ctx, c.web, c.url(key))
}

func (c httpProtocol) put(ctx context.Context, key string, value []byte, ttl time.Duration) error {
	if ttl > 0 {
		key += "?ttl=" + ttl.String()
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodPut, c.url(key), bytes.NewReader(value))
	if err != nil {
		return err
	}
	request.Header.Set("Idempotency-Key", rand.Text())
	_, err = send(c.web, request)
	return err
}

func (c etcdProtocol) get(ctx context.Context, key string) ([]byte, error) {
	m := c.site.pick()
	r, err := pb.NewKVClient(c.etcd[m]).Range(ctx, &pb.RangeRequest{Key: []byte(key)})
	if len(r.GetKvs()) == 0 {
		return nil, m.named(err)
	}
	return r.Kvs[0].Value, nil
}

func (c etcdProtocol) put(ctx context.Context, key string, value []byte, ttl time.Duration) error {
	m, request := c.site.pick(), &pb.PutRequest{Key: []byte(key), Value: value}
	if ttl > 0 {
		grant := &pb.LeaseGrantRequest{TTL: int64(ttl.Seconds())}
		lease, err := pb.NewLeaseClient(c.etcd[m]).LeaseGrant(ctx, grant)
		if err != nil {
			return m.named(err)
		}
		request.Lease = lease.ID
	}
	_, err := pb.NewKVClient(c.etcd[m]).Put(ctx, request)
	return m.named(err)
}

func (c etcdProtocol) watch(
	ctx context.Context, prefix string, position *atomic.Uint64, see func([]byte),
) error {
	m := c.site.pick()
	create := &pb.WatchCreateRequest{Key: []byte(prefix), RangeEnd: client.PrefixEnd([]byte(prefix))}
	if after := position.Load(); after != 0 {
		create.StartRevision = int64(after) + 1
	}
	stream, err := pb.NewWatchClient(c.etcd[m]).Watch(ctx)
	if err == nil {
		err = stream.Send(&pb.WatchRequest{
			RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create},
		})
	}
	for err == nil {
		var r *pb.WatchResponse
		if r, err = stream.Recv(); r.GetCanceled() {
			return m.named(fmt.Errorf("the watch was canceled: %v", r))
		}
		position.CompareAndSwap(0, uint64(r.GetHeader().GetRevision()))
		for _, event := range r.GetEvents() {
			see(event.Kv.Value)
			position.Store(uint64(event.Kv.ModRevision))
		}
	}
	return m.watchEnded(ctx, err)
}

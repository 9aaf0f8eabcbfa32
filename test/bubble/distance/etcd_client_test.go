package distance

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"sync"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/bubble"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// etcdRole is how node 1, which the client uses, relates to a keyspace. It is the keyspace's name.
type etcdRole string

const (
	atFollower etcdRole = "follower"
	atLeader   etcdRole = "leader"
	withAuth   etcdRole = "auth" // a follower, with a user who may access only some keys
)

// etcdClient is a client of one keyspace at node 1.
type etcdClient struct {
	*cluster
	bubble.Etcd
	pb.ClusterClient
	pb.MaintenanceClient
	pb.AuthClient
	user, root context.Context // the same without authentication
	role       etcdRole
}

var etcdClients = map[*cluster]map[etcdRole]*etcdClient{}

func (c *cluster) etcd(role etcdRole) *etcdClient {
	if etcdClients[c] == nil {
		etcdClients[c] = map[etcdRole]*etcdClient{}
		c.t.Cleanup(func() { delete(etcdClients, c) })
	}
	if e := etcdClients[c][role]; e != nil {
		return e
	}
	conn := c.w.Clients.Etcd(c.site.IPs()[0], string(role))
	e := &etcdClient{
		c, conn, pb.NewClusterClient(conn.Conn), pb.NewMaintenanceClient(conn.Conn),
		pb.NewAuthClient(conn.Conn), c.ctx, c.ctx, role,
	}
	etcdClients[c][role] = e
	c.nearby(func() {
		e.put("first")
		e.startTerm()
		e.ok(e.RoleAdd(e.ctx, &pb.AuthRoleAddRequest{Name: "app"}))
		if role == withAuth {
			e.enableAuth()
		}
	})
	e.put("first")
	return e
}

// startTerm moves the keyspace's leadership away, and then to the node that the role calls for.
func (e *etcdClient) startTerm() {
	leader := uint64(2)
	if e.role == atLeader {
		leader = 1
	}
	for _, node := range []uint64{3, leader} {
		wait.NoError(e.t, "the keyspace's leader", func() error { return e.moveTo(e.role, node) })
	}
}

// moveTo fails until a node leads the keyspace.
func (e *etcdClient) moveTo(role etcdRole, node uint64) error {
	admin := e.site.Client()
	all, err := ops.Call(e.ctx, admin, adminpb.AdminClient.ListRanges, &adminpb.ListRangesRequest{})
	for _, r := range all.GetRanges() {
		if d := r.GetDescriptor_(); bytes.Equal(d.GetStart(), kv.KeyspaceHead(string(role))) {
			if r.GetLeaderNode() == node {
				return nil
			}
			_, err = ops.Call(e.ctx, admin, adminpb.AdminClient.TransferLeader,
				&adminpb.TransferLeaderRequest{RangeId: d.GetRangeId(), ToNode: node})
		}
	}
	return errors.Join(errors.New("another node leads it"), err)
}

func (e *etcdClient) enableAuth() {
	e.ok(e.RoleGrantPermission(e.ctx, &pb.AuthRoleGrantPermissionRequest{
		Name: "app",
		Perm: &authpb.Permission{PermType: authpb.Permission_READWRITE, Key: []byte("a"), RangeEnd: []byte("q")},
	}))
	for _, name := range []string{"root", "app"} {
		e.ok(e.UserAdd(e.ctx, &pb.AuthUserAddRequest{Name: name, Password: "secret"}))
		e.ok(e.UserGrantRole(e.ctx, &pb.AuthUserGrantRoleRequest{User: name, Role: name}))
	}
	e.ok(e.AuthEnable(e.ctx, &pb.AuthEnableRequest{}))
	e.user, e.root = e.logIn("app"), e.logIn("root")
}

func (e *etcdClient) logIn(name string) context.Context {
	r, err := e.Authenticate(e.ctx, &pb.AuthenticateRequest{Name: name, Password: "secret"})
	e.must(err)
	return metadata.AppendToOutgoingContext(e.ctx, rpctypes.TokenFieldNameGRPC, r.Token)
}

func (e *etcdClient) ok(_ any, err error) {
	e.t.Helper()
	e.must(err)
}

func (e *etcdClient) put(key string) (revision int64) {
	e.t.Helper()
	r, err := e.Put(e.user, &pb.PutRequest{Key: []byte(key), Value: []byte("1")})
	e.must(err)
	return r.Header.Revision
}

// together runs n calls concurrently.
func (e *etcdClient) together(n int, call func(i int) error) {
	errs := make([]error, n)
	var calls sync.WaitGroup
	for i := range n {
		calls.Go(func() { errs[i] = call(i) })
	}
	calls.Wait()
	e.must(errors.Join(errs...))
}

// keys writes n new keys with a lease, which may be 0, and returns the request that reads them.
func (e *etcdClient) keys(n int, lease int64) *pb.RangeRequest {
	prefix := e.prefix()
	e.together(n, func(i int) error {
		_, err := e.Put(e.user, &pb.PutRequest{Key: fmt.Append(nil, prefix, i), Lease: lease})
		return err
	})
	return &pb.RangeRequest{Key: []byte(prefix), RangeEnd: []byte(prefix + "~")}
}

func (e *etcdClient) leases(n int) []int64 {
	ids := make([]int64, n)
	e.together(n, func(i int) error {
		r, err := e.LeaseGrant(e.user, &pb.LeaseGrantRequest{TTL: 3600})
		ids[i] = r.GetID()
		return err
	})
	return ids
}

// invoke calls a method of the Lock or Election service.
func (e *etcdClient) invoke(method string, request, response proto.Message) {
	e.t.Helper()
	e.must(e.Conn.Invoke(e.user, method, request, response))
}

// watchStream returns a new stream, which the caller must close.
func (e *etcdClient) watchStream() (_ pb.Watch_WatchClient, closeStream func()) {
	ctx, cancel := context.WithCancel(e.user)
	stream, err := e.Watch(ctx)
	e.must(err)
	return stream, cancel
}

func (e *etcdClient) create(stream pb.Watch_WatchClient, r *pb.WatchCreateRequest) {
	e.must(stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}}))
}

func (e *etcdClient) next(stream pb.Watch_WatchClient) *pb.WatchResponse {
	r, err := stream.Recv()
	e.must(err)
	return r
}

// drain receives the messages of a stream until it ends, and returns their number.
func drain[T any](e *etcdClient, recv func() (T, error)) (n int) {
	for ; ; n++ {
		if _, err := recv(); errors.Is(err, io.EOF) {
			return n
		} else {
			e.must(err)
		}
	}
}

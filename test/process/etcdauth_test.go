package process

import (
	"context"
	"errors"
	"path/filepath"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/flotilla-kv/flotilla/test/wait"
)

// Users follow a keyspace through a restart, every kind of copy, and its deletion.
func TestEtcdUsersFollowTheirKeyspace(t *testing.T) {
	long(t)
	c := newCluster(t, 1)
	conn := c.withEtcd()[0]
	c.StartAll()
	ctx, cancel := context.WithTimeout(t.Context(), 4*wait.Timeout)
	defer cancel()
	in := func(name string) []grpc.CallOption {
		return []grpc.CallOption{grpc.CallAuthority(name + ".keyspace"), grpc.WaitForReady(true)}
	}
	must := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	auth := pb.NewAuthClient(conn)
	logIn := func(name string) context.Context {
		t.Helper()
		r, err := auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: "root", Password: "word"}, in(name)...)
		must(r, err)
		return metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, r.Token)
	}
	put := func(ctx context.Context, name string, want error) {
		t.Helper()
		_, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte("k")}, in(name)...)
		if !errors.Is(err, want) {
			t.Fatalf("put in %s: got %v, want %v", name, err, want)
		}
	}
	must(auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "root", Password: "word"}, in("orders")...))
	must(auth.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}, in("orders")...))
	must(auth.AuthEnable(ctx, &pb.AuthEnableRequest{}, in("orders")...))
	root := logIn("orders")
	c.Nodes[0].Kill()
	c.Nodes[0].Start()
	c.poll("the token works after a restart", func() error {
		_, err := pb.NewKVClient(conn).Put(root, &pb.PutRequest{Key: []byte("k")}, in("orders")...)
		return err
	})

	dir := t.TempDir()
	backup := "--backup=" + filepath.Join(dir, "backup")
	c.wantCode(0, "backup", "init", "--no-encryption", backup)
	c.wantCode(0, "backup", "run", "--once", backup)
	c.wantCode(0, "restore", "--keyspace", "orders", "--as", "clone", backup)
	c.wantCode(0, "restore", "--keyspace", "orders", "--out", filepath.Join(dir, "out.db"), backup)
	c.wantCode(0, "etcd", "import", "from-backup", filepath.Join(dir, "out.db"))
	c.wantCode(0, "etcd", "export", "orders", filepath.Join(dir, "export.db"))
	c.wantCode(0, "etcd", "import", "exported", filepath.Join(dir, "export.db"))
	for _, name := range []string{"clone", "from-backup", "exported"} {
		put(ctx, name, rpctypes.ErrGRPCUserEmpty)
		put(root, name, rpctypes.ErrGRPCInvalidAuthToken)
		put(logIn(name), name, nil)
	}

	must(auth.UserAdd(root, &pb.AuthUserAddRequest{Name: "later"}, in("orders")...))
	c.wantCode(0, "restore", "--keyspace", "orders", "--replace", "--roll-back-access", backup)
	_, err := auth.UserGet(root, &pb.AuthUserGetRequest{Name: "later"}, in("orders")...)
	if !errors.Is(err, rpctypes.ErrGRPCUserNotFound) {
		t.Errorf("a user that is newer than the backup: %v", err)
	}

	c.wantCode(0, "etcd", "rm", "orders")
	put(ctx, "orders", nil)
	if r, err := auth.UserList(ctx, &pb.AuthUserListRequest{}, in("orders")...); err != nil || len(r.Users) > 0 {
		t.Errorf("after the deletion: %v, %v", r, err)
	}
}

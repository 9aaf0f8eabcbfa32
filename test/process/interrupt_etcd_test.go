package process

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/test/wait"
)

// keyspaceCopies is a node whose default keyspace has keys, a lease and a role. Each trial copies
// it to a new keyspace.
type keyspaceCopies struct {
	*cluster
	conn   *grpc.ClientConn
	trials int
}

func startKeyspaceCopies(t *testing.T) *keyspaceCopies {
	k := &keyspaceCopies{cluster: newCluster(t, 1)}
	k.conn = k.withEtcd()[0]
	k.StartAll()
	k.wantCode(0, "etcd", "import", "default", "--source-stopped",
		writeEtcdSnapshot(t, 60, 10_000)) // two pages
	role := &pb.AuthRoleAddRequest{Name: "reader"}
	if _, err := pb.NewAuthClient(k.conn).RoleAdd(t.Context(), role); err != nil {
		t.Fatal(err)
	}
	return k
}

// contents summarizes a keyspace. It fails unless the keyspace accepts writes.
func (k *keyspaceCopies) contents(t *testing.T, name string) (string, error) {
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	in, nothing := grpc.CallAuthority(name+".keyspace"), &pb.DeleteRangeRequest{Key: []byte("missing")}
	if _, err := pb.NewKVClient(k.conn).DeleteRange(ctx, nothing, in); err != nil {
		return "", err
	}
	hash, revision := hashOfKeyspace(t, k.conn, name)
	leases, leaseErr := pb.NewLeaseClient(k.conn).LeaseLeases(ctx, &pb.LeaseLeasesRequest{}, in)
	roles, roleErr := pb.NewAuthClient(k.conn).RoleList(ctx, &pb.AuthRoleListRequest{}, in)
	return fmt.Sprint(hash, revision, leases.GetLeases(), roles.GetRoles()), errors.Join(leaseErr, roleErr)
}

// trial returns a trial of "flotilla etcd command NAME args". Before it is repeated, a client
// revokes the lease, and deletes the keys from deleteFrom on.
func (k *keyspaceCopies) trial(t *testing.T, deleteFrom, command string, args ...string) interruptTrial {
	k.trials++
	name, used := fmt.Sprint("copy-", k.trials), ""
	equals := func(other string) error {
		got, err := k.contents(t, name)
		want, wantErr := used, error(nil)
		if used == "" {
			want, wantErr = k.contents(t, other)
		}
		if err = errors.Join(err, wantErr); err == nil && got != want {
			return fmt.Errorf("the keyspace has %s, want %s", got, want)
		}
		return err
	}
	return interruptTrial{
		cluster: k.cluster, args: slices.Concat([]string{"etcd", command, name}, args),
		check:     func() error { return equals("default") },
		untouched: func() bool { return equals("empty") == nil },
		beforeRepeat: func() {
			ctx, in := t.Context(), grpc.CallAuthority(name+".keyspace")
			keys := &pb.DeleteRangeRequest{Key: []byte(deleteFrom), RangeEnd: []byte{0}}
			_, err := pb.NewKVClient(k.conn).DeleteRange(ctx, keys, in)
			if err == nil {
				_, err = pb.NewLeaseClient(k.conn).LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: 7}, in)
			}
			if err == nil {
				used, err = k.contents(t, name)
			}
			if err != nil {
				t.Fatal(err)
			}
		},
	}
}

func interruptEtcdImport(t *testing.T) func(*testing.T) interruptTrial {
	k, file := startKeyspaceCopies(t), t.TempDir()+"/snapshot.db"
	k.wantCode(0, "etcd", "export", "default", file)
	return func(t *testing.T) interruptTrial {
		trial := k.trial(t, "/registry/pods/000000030", "import", file, "--source-stopped")
		trial.unfinished, trial.refusal = "unfinished import", "already has keys"
		return trial
	}
}

func interruptMigration(t *testing.T) func(*testing.T) interruptTrial {
	k := startKeyspaceCopies(t)
	source := strings.TrimPrefix(k.conn.Target(), "passthrough:///")
	return func(t *testing.T) interruptTrial {
		trial := k.trial(t, "/", "migrate", "--from", source, "--cutover", "--quiet-period", "0s")
		trial.unfinished = "unfinished migration"
		trial.afterKill = func(result) {
			if trial.check() == nil {
				return
			}
			// Until the cutover, the source may change.
			disarm := &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, Alarm: pb.AlarmType_NOSPACE}
			if _, err := pb.NewMaintenanceClient(k.conn).Alarm(t.Context(), disarm); err != nil {
				t.Fatal(err)
			}
			put := &pb.PutRequest{Key: []byte(t.Name()), Lease: 7}
			if _, err := pb.NewKVClient(k.conn).Put(t.Context(), put); err != nil {
				t.Fatal(err)
			}
		}
		return trial
	}
}

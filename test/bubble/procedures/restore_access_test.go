package procedures

import (
	"path/filepath"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	model "github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/etcd/rbac"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// setUsers creates a keyspace with a key, and turns its authentication on if there are users.
func (c cluster) setUsers(name string, users ...string) {
	c.t.Helper()
	s := &rbac.State{Enabled: len(users) > 0}
	for _, user := range users {
		s.Users = append(s.Users, &authpb.User{Name: []byte(user), Roles: []string{"root"}})
	}
	request := kv.Request{Verb: kv.VerbRun, Flags: kv.FlagCreate, Key: kv.KeyspaceHead(name)}
	request.Value = model.Encode(&pb.PutRequest{Key: []byte("k")})
	_, err := keyspaces.Call(c.t.Context(), c.Client(), new(request), &pb.PutResponse{})
	c.must(err)
	request.Value = model.ReplaceAuth(s)
	_, err = keyspaces.Call(c.t.Context(), c.Client(), new(request), &pb.ResponseHeader{})
	c.must(err)
}

// wantUsers checks the users of keyspaces, written as "name: user user". A keyspace without any must
// have its authentication off.
func (c cluster) wantUsers(all ...string) {
	c.t.Helper()
	for _, want := range all {
		name, _, _ := strings.Cut(want, ":")
		s, err := keyspaces.Auth(c.t.Context(), c.Client(), kv.KeyspaceHead(name))
		c.must(err)
		got := name + ":"
		for _, user := range s.Users {
			got += " " + string(user.Name)
		}
		if got != want || s.Enabled != (len(s.Users) > 0) {
			c.t.Errorf("got %q, with authentication %v; want %q", got, s.Enabled, want)
		}
	}
}

func (c cluster) wantGrant(prefix string, want bool) {
	c.t.Helper()
	if list := c.run("access", "ls"); strings.Contains(list, prefix) != want {
		c.t.Errorf("the grant for %s should exist: %v\n%s", prefix, want, list)
	}
}

func TestARestoreNeverReopensAccess(t *testing.T) {
	at(t, 0, func(w *world) {
		a := w.cluster("a", 1).withBackup()
		a.run("access", "grant", "ann", "read", "revoked/")
		a.setUsers("opened")
		a.setUsers("revoked", "eve", "root")
		a.setUsers("removed", "eve", "root")
		then := a.put("then", "k")
		a.run("access", "revoke", "ann", "read", "revoked/")
		a.run("access", "grant", "bob", "read", "granted/")
		for _, name := range []string{"opened", "revoked", "removed", "created"} {
			a.setUsers(name, "root")
		}
		a.run("etcd", "rm", "removed")
		a.backUp()
		latest := []string{"opened: root", "revoked: root", "removed: root"}

		w.step("another cluster")
		b := backedUp{w.cluster("b", 1), a.dir}
		b.restore("--at", then)
		b.wantGrant("revoked/", false)
		b.wantGrant("granted/", true)
		b.wantUsers(latest...)
		b.run("access", "revoke", "bob", "read", "granted/")
		w.wantText(b.restore("--replace"), "keep the cluster's users")
		b.wantGrant("granted/", false)
		b.setUsers("revoked", "successor")
		b.restore("--keyspace revoked --as copy")
		b.wantUsers("copy: successor")

		w.step("copies")
		a.restore("--keyspace revoked --as copy --at", then)
		snapshot := filepath.Join(w.t.TempDir(), "db")
		a.restore("--keyspace revoked --at", then, "--out", snapshot)
		a.run("etcd", "import", "imported", snapshot)
		a.wantUsers("copy: root", "imported: root")

		w.step("in place")
		a.restore("--keyspace opened --replace --at", then)
		a.wantUsers("opened: root")
		a.restore("--replace --skip-backup-check --at", then)
		a.wantGrant("revoked/", false)
		a.wantUsers(append(latest, "created: root")...)

		w.step("rolled back")
		a.restore("--replace --skip-backup-check --roll-back-access --at", then)
		a.wantGrant("revoked/", true)
		a.wantUsers("opened:", "revoked: eve root")
	})
}

func TestAKeyspaceWhoseLastUsersAreUnknownNeedsTheFlag(t *testing.T) {
	at(t, 0, func(w *world) {
		a := w.cluster("a", 1).withBackup()
		a.setUsers("removed", "eve", "root")
		then := a.put("then", "k")
		a.backUp()
		a.setUsers("removed", "root")
		a.run("etcd", "rm", "removed")
		a.run("backup", "run", a.flag(), "--once", "--every", "1h", "--new-timeline")
		a.refuse("--keyspace removed --at", then, "--roll-back-access")
		a.restore("--keyspace removed --roll-back-access --at", then)
		a.wantUsers("removed: eve root")
	})
}

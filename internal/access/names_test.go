package access

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func TestWhichCertificateNamesCanHavePermissions(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		caller, user string
		ok           bool
	}{
		{"root", "system:backup", true},
		{"system:admin", "ann", true},
		{"root", "?:", false},
		{"root", "etcd:root", false},
		{"root", certs.Unnamed, false},
		{certs.Unnamed, "ann", false}, // every such client would become an administrator
		{"role:ops", "ann", false},
	} {
		grant := &adminpb.AccessChange_Grant{Grant: &metapb.AccessGrant{Rights: uint32(Admin)}}
		_, err := Change(nil, c.caller, []*adminpb.AccessChange{{Name: c.user, What: grant}}, 0)
		if (err == nil) != c.ok {
			t.Errorf("%q grants to %q: %v", c.caller, c.user, err)
		}
	}
}

func TestANamelessCertificateHasNoPermissionsWithoutAnAccessList(t *testing.T) {
	t.Parallel()
	g := &Guard{}
	g.Install(&metapb.AccessList{})
	if g.Of("ann") != nil {
		t.Fatal("a named user is restricted although there is no list")
	}
	if perms := g.Of(certs.Unnamed); perms.Global() != 0 || perms.Keyspace("default") != 0 {
		t.Errorf("a nameless certificate has the permissions %v", perms.Global())
	}
}

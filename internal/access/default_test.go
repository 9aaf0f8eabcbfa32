package access

import (
	"errors"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func TestAClosedGuardEnforcesTheFirstListUntilThereIsOne(t *testing.T) {
	t.Parallel()
	var g Guard
	if g.Close(); !g.Of("root").Unknown() {
		t.Error("root is admitted before the node knows whether a list exists")
	}
	g.Install(&metapb.AccessList{})
	if g.Of("root").Global() != all || g.Of("ann").Any() || g.Caller(unnamed, nil, nil).Anonymous() {
		t.Error("without a list, root is not the only user with permissions")
	}
	if g.Install(&metapb.AccessList{Version: 1}); g.Of("root").Any() {
		t.Error("root has permissions without an entry")
	}
}

func TestTheMetricsPermissionAllowsNothingElse(t *testing.T) {
	t.Parallel()
	metrics := func(name, prefix string) []*adminpb.AccessChange {
		g := &metapb.AccessGrant{Prefix: []byte(prefix), Rights: uint32(Metrics)}
		return []*adminpb.AccessChange{{Name: name, What: &adminpb.AccessChange_Grant{Grant: g}}}
	}
	role := &adminpb.AccessChange{Name: "bob", What: &adminpb.AccessChange_GiveRole{GiveRole: "scrapers"}}
	changes := append(append(metrics("ann", ""), metrics("role:scrapers", "")...), role)
	if CheckVersion(changes, version.MetricsPermission-1) == nil ||
		CheckVersion(changes, version.MetricsPermission) != nil {
		t.Error("the permission does not depend on its cluster version")
	}
	l, err := Change(First(), "root", changes, 0)
	if err != nil {
		t.Fatal(err)
	}
	var g Guard
	g.Install(l)
	for _, user := range []string{"ann", "bob"} {
		s := g.Of(user)
		_, _, routed := s.Clip([]byte{kv.UserPrefix}, []byte{kv.EndPrefix})
		if !s.AllMetrics() || s.Any() || routed || s.Keyspace("default") != 0 {
			t.Errorf("%s has %+v", user, s)
		}
		if _, err := Change(l, user, metrics("eve", ""), 0); !errors.Is(err, ErrDenied) {
			t.Errorf("%s passes the permission on: %v", user, err)
		}
	}
	if g.Of("eve").AllMetrics() || !g.Of("root").AllMetrics() {
		t.Error("users without the grant see all metrics, or administrators do not")
	}
	keyspace := &metapb.KeyspaceGrant{Keyspace: "orders", Rights: uint32(Metrics)}
	for _, narrow := range [][]*adminpb.AccessChange{
		metrics("eve", "a/"), {{Name: "eve", What: &adminpb.AccessChange_GrantKeyspace{GrantKeyspace: keyspace}}},
	} {
		if _, err := Change(l, "root", narrow, 0); !errors.Is(err, ErrInvalid) {
			t.Errorf("%v: %v", narrow, err)
		}
	}
}

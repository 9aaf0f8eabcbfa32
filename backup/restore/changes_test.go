package restore

import (
	"reflect"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"

	model "github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/etcd/rbac"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func TestThePlanNamesUsersRolesAndRules(t *testing.T) {
	t.Parallel()
	user := func(name, hash string) *authpb.User {
		return &authpb.User{Name: []byte(name), Password: []byte(hash)}
	}
	entry := func(name, hash string, roles ...string) *metapb.AccessEntry {
		tokens := []*metapb.AccessToken{{Hash: []byte(hash)}}
		return &metapb.AccessEntry{Name: name, Roles: roles, Tokens: tokens}
	}
	two := []*authpb.User{user("a", "1"), user("b", "1")}
	got := slices.Concat(
		describeKeyspace(
			&keyspaceConfig{auth: rbac.State{Enabled: true, Users: two}},
			&keyspaceConfig{auth: rbac.State{Users: []*authpb.User{user("a", "2")}}}),
		describeAccess(
			&metapb.AccessList{Version: 1, Entries: []*metapb.AccessEntry{entry("c", ""), entry("d", "")}},
			&metapb.AccessList{Entries: []*metapb.AccessEntry{
				entry("c", "hidden"), entry("d", "", "role:r"), {Name: "role:r"},
			}}),
		describeRules(&metapb.RuleSet{Rules: []*metapb.Rule{{Name: "x", Replicas: 5}, {Name: "y"}}},
			&metapb.RuleSet{Rules: []*metapb.Rule{{Name: "x", Replicas: 3}}}))
	const want = `turn authentication OFF
change user "a" (password)
remove user "b"
change user "d" (roles)
add role "r"
change placement rule "x" (replicas)
remove placement rule "y"`
	if text := strings.Join(got, "\n"); text != want {
		t.Errorf("the plan is:\n%s", text)
	}
}

func TestThePlanNamesEverySettingOfAKeyspace(t *testing.T) {
	t.Parallel()
	others := []string{"Revision", "Compacted", "AuthDigest", "Migration"}
	for _, field := range reflect.VisibleFields(reflect.TypeFor[model.Head]()) {
		if field.Type.Kind() != reflect.Int64 || slices.Contains(others, field.Name) {
			continue
		}
		var changed keyspaceConfig
		reflect.ValueOf(&changed.head).Elem().FieldByIndex(field.Index).SetInt(7)
		if lines := describeKeyspace(&changed, &keyspaceConfig{}); len(lines) != 1 {
			t.Errorf("a change of %s is described as %q", field.Name, lines)
		}
	}
}

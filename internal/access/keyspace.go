package access

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Keyspace returns the permissions on a keyspace. Cluster administrators have all of them.
func (s *Set) Keyspace(name string) Permissions {
	if s.Global()&Admin != 0 {
		return all
	}
	return s.keyspaces[name]
}

// Keyspaces returns the sorted names of the keyspaces on which the caller has grants.
func (s *Set) Keyspaces() []string {
	if s == nil {
		return nil
	}
	return slices.Sorted(maps.Keys(s.keyspaces))
}

// keyspacesOf returns a user's keyspace permissions, including those of the user's roles.
func keyspacesOf(
	e *metapb.AccessEntry, roles map[string]*metapb.AccessEntry,
) map[string]Permissions {
	perms := make(map[string]Permissions)
	give := func(grants []*metapb.KeyspaceGrant) {
		for _, g := range grants {
			perms[g.GetKeyspace()] |= Permissions(g.GetRights()).withImplied()
		}
	}
	give(e.GetKeyspaces())
	for _, role := range e.GetRoles() {
		give(roles[RolePrefix+role].GetKeyspaces())
	}
	return perms
}

func findKeyspace(e *metapb.AccessEntry, name string) (int, bool) {
	return slices.BinarySearchFunc(e.Keyspaces, name, func(g *metapb.KeyspaceGrant, n string) int {
		return cmp.Compare(g.GetKeyspace(), n)
	})
}

func grantKeyspace(e *metapb.AccessEntry, g *metapb.KeyspaceGrant) error {
	if err := checkPermissions(g.GetRights(), false); err != nil {
		return err
	}
	name := g.GetKeyspace()
	if err := kv.CheckKeyspaceName(name); err != nil {
		return err
	}
	i, found := findKeyspace(e, name)
	if !found {
		e.Keyspaces = slices.Insert(e.Keyspaces, i, &metapb.KeyspaceGrant{Keyspace: name})
	}
	e.Keyspaces[i].Rights |= g.GetRights()
	return nil
}

func revokeKeyspace(e *metapb.AccessEntry, g *metapb.KeyspaceGrant) error {
	if err := checkPermissions(g.GetRights(), false); err != nil {
		return err
	}
	i, found := findKeyspace(e, g.GetKeyspace())
	if !found || e.Keyspaces[i].GetRights()&g.GetRights() == 0 {
		return fmt.Errorf("%q has no %s grant on keyspace %q: \"flotilla access ls\" shows all grants and roles", e.GetName(), Permissions(g.GetRights()), g.GetKeyspace())
	}
	if e.Keyspaces[i].Rights &^= g.GetRights(); e.Keyspaces[i].Rights == 0 {
		e.Keyspaces = slices.Delete(e.Keyspaces, i, i+1)
	}
	return nil
}

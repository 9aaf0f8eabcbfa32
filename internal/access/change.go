package access

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Limits on the access list. Every node keeps the list in memory and receives all of it after each
// change.
const (
	maxEntries   = 10_000
	maxPerEntry  = 1000 // grants, roles or tokens
	maxListBytes = 2 << 20
	maxNameBytes = 64

	// nodeName is the common name in node certificates (package certs). A token for this name would
	// act as a node.
	nodeName = "node"
	// unnamed is the name of all clients whose certificates have no common name (package certs).
	unnamed = "(no name)"
)

var (
	// ErrDenied means that the caller is not allowed to make a change.
	ErrDenied = errors.New("permission denied")
	// ErrInvalid means that a change is invalid.
	ErrInvalid = errors.New("permissions were not changed")
)

// First returns the list with which a cluster starts. Its only entry makes root a cluster
// administrator, and can be changed or removed like any other.
func First() *metapb.AccessList {
	return &metapb.AccessList{Version: 1, Entries: []*metapb.AccessEntry{
		{Name: "root", Grants: []*metapb.AccessGrant{{Rights: uint32(Admin)}}},
	}}
}

// IsFirst reports whether a list is still First.
func IsFirst(l *metapb.AccessList) bool { return proto.Equal(l, First()) }

// CheckVersion returns an error if a change grants a permission that a cluster version lacks.
func CheckVersion(changes []*adminpb.AccessChange, at version.Cluster) error {
	for _, c := range changes {
		if Permissions(c.GetGrant().GetRights())&Metrics != 0 && at < version.MetricsPermission {
			return fmt.Errorf("%w: the previous release lacks the permission metrics: first run \"flotilla upgrade finalize\"", ErrInvalid)
		}
	}
	return nil
}

// Change returns a copy of the list with all changes applied, or an error. caller is a user name,
// or empty for a node. A list of version 0 is that of an open cluster.
func Change(
	l *metapb.AccessList, caller string, changes []*adminpb.AccessChange, wall int64,
) (*metapb.AccessList, error) {
	next := proto.CloneOf(l)
	if next == nil {
		next = &metapb.AccessList{}
	}
	next.Version++
	if len(changes) == 0 {
		return nil, fmt.Errorf("%w: no changes were specified", ErrInvalid)
	}
	if caller == unnamed || strings.HasPrefix(caller, RolePrefix) {
		return nil, fmt.Errorf("%w: the client certificate names no user: use one with a user name as its common name", ErrDenied)
	}
	if l.GetVersion() == 0 && caller != "" {
		entry(next, caller).Grants = []*metapb.AccessGrant{{Rights: uint32(Admin)}}
	}
	by := setOf(next, caller)
	for _, c := range changes {
		if err := authorizeChange(by, c); err != nil {
			return nil, err
		}
		if err := apply(next, c, wall); err != nil {
			return nil, fmt.Errorf("%w: %w", ErrInvalid, err)
		}
	}
	return next, check(next)
}

func setOf(l *metapb.AccessList, caller string) *Set {
	if caller == "" {
		return nil
	}
	if s := newIndex(l).users[caller]; s != nil {
		return s
	}
	return &Set{name: caller}
}

// authorizeChange checks that the caller may make a change. A grant or revocation needs admin
// permission on its prefix or keyspace; any other change needs a cluster administrator.
func authorizeChange(by *Set, c *adminpb.AccessChange) error {
	if by.Global()&Admin != 0 {
		return nil
	}
	if g := cmp.Or(c.GetGrant(), c.GetRevoke()); g != nil {
		start, end := prefixSpan(g.GetPrefix())
		if by.Span([]byte(start), []byte(end))&Admin != 0 {
			return nil
		}
		return fmt.Errorf("%w: user %q lacks admin permission on the prefix %q", ErrDenied,
			by.Name(), g.GetPrefix())
	}
	if g := cmp.Or(c.GetGrantKeyspace(), c.GetRevokeKeyspace()); g != nil &&
		by.Keyspace(g.GetKeyspace())&Admin != 0 {
		return nil
	}
	return fmt.Errorf("%w: user %q is not a cluster administrator and cannot change users or roles",
		ErrDenied, by.Name())
}

// entry returns the entry for name, creating it if necessary.
func entry(l *metapb.AccessList, name string) *metapb.AccessEntry {
	i, found := find(l, name)
	if !found {
		l.Entries = slices.Insert(l.Entries, i, &metapb.AccessEntry{Name: name})
	}
	return l.Entries[i]
}

func find(l *metapb.AccessList, name string) (int, bool) {
	return slices.BinarySearchFunc(l.GetEntries(), name, func(e *metapb.AccessEntry, n string) int {
		return cmp.Compare(e.GetName(), n)
	})
}

func apply(l *metapb.AccessList, c *adminpb.AccessChange, wall int64) error {
	name := c.GetName()
	if err := checkName(name); err != nil {
		return err
	}
	_, known := find(l, name)
	if !known && c.GetGrant() == nil && c.GetGrantKeyspace() == nil && c.GetGiveRole() == "" &&
		c.GetAddToken() == nil {
		return fmt.Errorf("%q is not in the access list: see \"flotilla access ls\"", name)
	}
	switch what := c.GetWhat().(type) {
	case *adminpb.AccessChange_Grant:
		return grant(entry(l, name), what.Grant)
	case *adminpb.AccessChange_Revoke:
		return revoke(entry(l, name), what.Revoke)
	case *adminpb.AccessChange_GrantKeyspace:
		return grantKeyspace(entry(l, name), what.GrantKeyspace)
	case *adminpb.AccessChange_RevokeKeyspace:
		return revokeKeyspace(entry(l, name), what.RevokeKeyspace)
	case *adminpb.AccessChange_GiveRole:
		return giveRole(l, name, what.GiveRole)
	case *adminpb.AccessChange_TakeRole:
		e := entry(l, name)
		if !slices.Contains(e.Roles, what.TakeRole) {
			return fmt.Errorf("%q does not have the role %q", name, what.TakeRole)
		}
		e.Roles = slices.DeleteFunc(e.Roles, func(r string) bool { return r == what.TakeRole })
		return nil
	case *adminpb.AccessChange_AddToken:
		return addToken(entry(l, name), what.AddToken, wall)
	case *adminpb.AccessChange_DropTokens:
		entry(l, name).Tokens = nil
		return nil
	case *adminpb.AccessChange_Remove:
		remove(l, name)
		return nil
	}
	return errors.New("this node does not support the change: upgrade it")
}

func checkName(name string) error {
	if name == nodeName {
		return fmt.Errorf("the name %q is reserved for nodes, which have all permissions", name)
	}
	if strings.HasPrefix(name, "etcd:") {
		return fmt.Errorf("invalid name %q: the audit log uses the prefix \"etcd:\" for the users of keyspaces", name)
	}
	rest := strings.TrimPrefix(name, RolePrefix)
	bad := strings.IndexFunc(rest, func(r rune) bool { return r <= ' ' || r > '~' })
	// Package server/auth uses a name that ends with a colon for callers without permissions.
	if rest == "" || len(rest) > maxNameBytes || bad >= 0 || strings.HasSuffix(rest, ":") {
		return fmt.Errorf("invalid user or role name %q: use 1 to %d printable ASCII characters, without spaces or a trailing colon", rest, maxNameBytes)
	}
	return nil
}

// byPrefix finds the grant for a prefix.
func byPrefix(e *metapb.AccessEntry, prefix []byte) (int, bool) {
	return slices.BinarySearchFunc(e.Grants, prefix, func(g *metapb.AccessGrant, p []byte) int {
		return bytes.Compare(g.GetPrefix(), p)
	})
}

// checkPermissions checks the permissions of a grant. global is set if that is on all keys.
func checkPermissions(r uint32, global bool) error {
	switch {
	case r == 0 || Permissions(r)&^(all|Metrics) != 0:
		return errors.New("no valid permission was specified: use read, write, admin or metrics")
	case Permissions(r)&Metrics != 0 && !global:
		return errors.New("the permission metrics applies to the whole cluster: omit the prefix or keyspace")
	}
	return nil
}

func checkGrant(g *metapb.AccessGrant) error {
	if len(g.GetPrefix()) > kv.MaxKeyBytes {
		return fmt.Errorf("the prefix has %d bytes, but keys are limited to %d", len(g.GetPrefix()),
			kv.MaxKeyBytes)
	}
	return checkPermissions(g.GetRights(), len(g.GetPrefix()) == 0)
}

func grant(e *metapb.AccessEntry, g *metapb.AccessGrant) error {
	if err := checkGrant(g); err != nil {
		return err
	}
	i, found := byPrefix(e, g.GetPrefix())
	if !found {
		e.Grants = slices.Insert(e.Grants, i, &metapb.AccessGrant{Prefix: g.GetPrefix()})
	}
	e.Grants[i].Rights |= g.GetRights()
	return nil
}

func revoke(e *metapb.AccessEntry, g *metapb.AccessGrant) error {
	if err := checkGrant(g); err != nil {
		return err
	}
	i, found := byPrefix(e, g.GetPrefix())
	if !found || e.Grants[i].GetRights()&g.GetRights() == 0 {
		return fmt.Errorf("%q has no %s grant on exactly this prefix: \"flotilla access ls\" shows all grants and roles", e.GetName(), Permissions(g.GetRights()))
	}
	if e.Grants[i].Rights &^= g.GetRights(); e.Grants[i].Rights == 0 {
		e.Grants = slices.Delete(e.Grants, i, i+1)
	}
	return nil
}

func giveRole(l *metapb.AccessList, name, role string) error {
	if strings.HasPrefix(name, RolePrefix) {
		return errors.New("a role cannot have roles")
	}
	if _, found := find(l, RolePrefix+role); !found {
		return fmt.Errorf("role %q does not exist: grant it a permission first", role)
	}
	e := entry(l, name)
	if i, found := slices.BinarySearch(e.Roles, role); !found {
		e.Roles = slices.Insert(e.Roles, i, role)
	}
	return nil
}

func addToken(e *metapb.AccessEntry, t *metapb.AccessToken, wall int64) error {
	switch {
	case strings.HasPrefix(e.GetName(), RolePrefix):
		return errors.New("tokens are for users, not for roles")
	case len(t.GetHash()) != len(Hash{}):
		return errors.New("the token has no hash")
	case t.GetExpiresMillis() <= wall:
		return errors.New("the token has already expired: check the clock")
	}
	e.Tokens = slices.DeleteFunc(e.Tokens, func(old *metapb.AccessToken) bool {
		return old.GetExpiresMillis() <= wall
	})
	e.Tokens = append(e.Tokens, t)
	return nil
}

// remove deletes a user, or deletes a role and removes it from all users.
func remove(l *metapb.AccessList, name string) {
	i, _ := find(l, name)
	l.Entries = slices.Delete(l.Entries, i, i+1)
	if role, ok := strings.CutPrefix(name, RolePrefix); ok {
		for _, e := range l.Entries {
			e.Roles = slices.DeleteFunc(e.Roles, func(r string) bool { return r == role })
		}
	}
}

// check rejects a list that is too large or has no cluster administrator.
func check(l *metapb.AccessList) error {
	if n := len(l.GetEntries()); n > maxEntries {
		return fmt.Errorf("%w: there would be %d users and roles, the limit is %d", ErrInvalid, n,
			maxEntries)
	}
	for _, e := range l.GetEntries() {
		n := max(len(e.GetGrants()), len(e.GetRoles()), len(e.GetTokens()), len(e.GetKeyspaces()))
		if n > maxPerEntry {
			return fmt.Errorf("%w: %q would have %d grants, roles or tokens, the limit is %d: combine grants under shorter prefixes, or use roles", ErrInvalid, e.GetName(), n, maxPerEntry)
		}
	}
	if n := proto.Size(l); n > maxListBytes {
		return fmt.Errorf("%w: the access list would have %d bytes, the limit is %d", ErrInvalid,
			n, maxListBytes)
	}
	for _, s := range newIndex(l).users {
		if s.Global()&Admin != 0 {
			return nil
		}
	}
	return fmt.Errorf("%w: no cluster administrator would remain: first run \"flotilla access grant USER admin --all\" for another user", ErrInvalid)
}

// Complete reports whether l is a full list and not the result of Redact. A full list has every
// token hash and a cluster administrator (see check). Redact removes the hashes, and hides cluster
// administrators from other users.
func Complete(l *metapb.AccessList) bool {
	for _, e := range l.GetEntries() {
		for _, t := range e.GetTokens() {
			if len(t.GetHash()) != len(Hash{}) {
				return false
			}
		}
	}
	return check(l) == nil
}

// Redact returns the part of the list that the caller may see. Cluster administrators see
// everything except token hashes; other users see their own entry and roles.
func Redact(l *metapb.AccessList, caller string) *metapb.AccessList {
	out := proto.CloneOf(l)
	if out == nil {
		out = &metapb.AccessList{}
	}
	if out.GetVersion() > 0 && setOf(l, caller).Global()&Admin == 0 {
		var own []string
		if i, found := find(l, caller); found {
			own = l.GetEntries()[i].GetRoles()
		}
		out.Entries = slices.DeleteFunc(out.Entries, func(e *metapb.AccessEntry) bool {
			role, isRole := strings.CutPrefix(e.GetName(), RolePrefix)
			return e.GetName() != caller && !(isRole && slices.Contains(own, role))
		})
	}
	for _, e := range out.GetEntries() {
		for _, t := range e.GetTokens() {
			t.Hash = nil
		}
	}
	return out
}

package access

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// letters is the alphabet of random keys. It includes 0xff, the edge case for prefix ends.
const letters = "ab\xff"

func randomKey(r *rand.Rand) []byte {
	key := []byte{kv.UserPrefix}
	for range r.IntN(4) {
		key = append(key, letters[r.IntN(len(letters))])
	}
	return key
}

// A Set must agree with the grants that it was compiled from, for keys, spans and clipped ranges.
func TestSetMatchesItsGrants(t *testing.T) {
	t.Parallel()
	r := rand.New(rand.NewPCG(1, 2))
	for range 3000 {
		var grants []*metapb.AccessGrant
		for range r.IntN(5) {
			grants = append(grants, &metapb.AccessGrant{
				Prefix: randomKey(r)[1:], Rights: uint32(1 + r.IntN(7)),
			})
		}
		naive := func(key []byte) (perms Permissions) {
			for _, g := range grants {
				if bytes.HasPrefix(key[1:], g.GetPrefix()) {
					perms |= Permissions(g.GetRights()).withImplied()
				}
			}
			return perms
		}
		s := compile("ann", grants)
		start, end := randomKey(r), randomKey(r)
		if bytes.Compare(start, end) >= 0 {
			continue
		}
		span, some := all, false
		from, to, ok := s.Clip(start, end)
		for range 40 {
			key := randomKey(r)
			want := naive(key)
			if got := s.Key(key); got != want {
				t.Fatalf("%v: %q has %v, not %v", grants, key, got, want)
			}
			low, high, denied := s.Gap(key, false)
			within := bytes.Compare(low, key) <= 0 && bytes.Compare(key, high) < 0
			if denied != (want == 0) || within != denied {
				t.Fatalf("%v: the gap of %q is %q to %q", grants, key, low, high)
			}
			if bytes.Compare(key, start) < 0 || bytes.Compare(key, end) >= 0 {
				continue
			}
			span &= want
			if want == 0 {
				continue
			}
			some = true
			if !ok || bytes.Compare(key, from) < 0 || bytes.Compare(key, to) >= 0 {
				t.Fatalf("%v: %q is missing in %q to %q, of %q to %q", grants, key, from, to, start, end)
			}
		}
		if got := s.Span(start, end); got&^span != 0 {
			t.Fatalf("%v: %q to %q has %v, but a key there has %v", grants, start, end, got, span)
		}
		if some && !ok {
			t.Fatalf("%v: nothing is left of %q to %q", grants, start, end)
		}
		for _, border := range [][]byte{from, to} {
			if ok && !bytes.Equal(border, start) && !bytes.Equal(border, end) && !isBorder(grants, border) {
				t.Fatalf("%v: %q is not a boundary of any grant", grants, border)
			}
		}
	}
}

func isBorder(grants []*metapb.AccessGrant, key []byte) bool {
	for _, g := range grants {
		if start, end := prefixSpan(g.GetPrefix()); string(key) == start || string(key) == end {
			return true
		}
	}
	return false
}

func change(name string, what any) *adminpb.AccessChange {
	c := &adminpb.AccessChange{Name: name}
	switch what := what.(type) {
	case string:
		prefix, perms, _ := strings.Cut(what, "=")
		r, err := Parse(perms)
		if err != nil {
			panic(err)
		}
		c.What = &adminpb.AccessChange_Grant{
			Grant: &metapb.AccessGrant{Prefix: []byte(prefix), Rights: uint32(r)},
		}
	case *metapb.AccessGrant:
		c.What = &adminpb.AccessChange_Revoke{Revoke: what}
	case bool:
		c.What = &adminpb.AccessChange_Remove{Remove: true}
	}
	return c
}

func TestFirstUserBecomesAdministrator(t *testing.T) {
	t.Parallel()
	l, err := Change(nil, "root", []*adminpb.AccessChange{change("ann", "a/=read,admin")}, 0)
	if err != nil {
		t.Fatal(err)
	}
	everything := &metapb.AccessGrant{Rights: uint32(Admin)}
	for name, c := range map[string]struct {
		by      string
		change  *adminpb.AccessChange
		refused error
	}{
		"removing the last administrator":    {"root", change("root", true), ErrInvalid},
		"demoting the last administrator":    {"root", change("root", everything), ErrInvalid},
		"ann makes herself an administrator": {"ann", change("ann", "=admin"), ErrDenied},
		"ann widens her own prefix":          {"ann", change("ann", "a=read"), ErrDenied},
		"ann removes another user":           {"ann", change("root", true), ErrDenied},
		"ann grants within her prefix":       {"ann", change("bob", "a/x=read"), nil},
		"ann revokes the grant": {"ann",
			change("bob", &metapb.AccessGrant{Prefix: []byte("a/x"), Rights: 1}), ErrInvalid},
		"an unknown user grants to themselves": {"eve", change("eve", "=read"), ErrDenied},
		"a name with a space":                  {"root", change("a b", "=read"), ErrInvalid},
		"the reserved node name":               {"root", change("node", "=read"), ErrInvalid},
		"a role without a name":                {"root", change("role:", "=read"), ErrInvalid},
		"a node may do everything":             {"", change("bob", "=admin"), nil},
		"an unknown permission": {"root", &adminpb.AccessChange{Name: "bob", What: &adminpb.AccessChange_Grant{
			Grant: &metapb.AccessGrant{Rights: 16},
		}}, ErrInvalid},
		"a change from a later release": {"root", &adminpb.AccessChange{Name: "ann"}, ErrInvalid},
	} {
		next, err := Change(l, c.by, []*adminpb.AccessChange{c.change}, 0)
		if !errors.Is(err, c.refused) || err == nil && next.GetVersion() != l.GetVersion()+1 {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestRolesGrantTheirPermissions(t *testing.T) {
	t.Parallel()
	give := &adminpb.AccessChange{Name: "bob", What: &adminpb.AccessChange_GiveRole{GiveRole: "readers"}}
	l, err := Change(nil, "root", []*adminpb.AccessChange{change("role:readers", "a/=read"), give}, 0)
	if err != nil {
		t.Fatal(err)
	}
	var g Guard
	if !g.Of("bob").Unknown() {
		t.Error("bob is known before any access list was received")
	}
	notified := 0
	defer g.Watch(func() { notified++ })()
	if g.Install(l); g.Of("bob").Key([]byte("\x20a/k")) != Read || g.Of("role:readers").Key([]byte("\x20a/k")) != 0 {
		t.Errorf("bob has permissions %v", g.Of("bob").Key([]byte("\x20a/k")))
	}
	if seen := fmt.Sprint(Redact(l, "bob")); strings.Contains(seen, "root") || !strings.Contains(seen, "readers") {
		t.Errorf("bob sees %s", seen)
	}
	if l, err = Change(l, "root", []*adminpb.AccessChange{change("role:readers", true)}, 0); err != nil {
		t.Fatal(err)
	}
	if g.Install(l); g.Of("bob").Key([]byte("\x20a/k")) != 0 || notified != 2 || g.Install(l) {
		t.Errorf("after the role was removed, bob has permissions %v", g.Of("bob").Key([]byte("\x20a/k")))
	}
}

func TestTokenExpires(t *testing.T) {
	t.Parallel()
	hash := Hash{1}
	add := &adminpb.AccessChange{Name: "ann", What: &adminpb.AccessChange_AddToken{
		AddToken: &metapb.AccessToken{Hash: hash[:], ExpiresMillis: 100},
	}}
	l, err := Change(nil, "root", []*adminpb.AccessChange{change("ann", "a/=read"), add}, 50)
	if err != nil {
		t.Fatal(err)
	}
	var g Guard
	g.Install(l)
	now := int64(99)
	ann := g.Caller("ann", &hash, func() int64 { return now })
	if !ann.Valid() || ann.Permissions().Key([]byte("\x20a/")) != Read {
		t.Error("a valid token was rejected")
	}
	if now = 100; ann.Valid() || ann.Permissions().Key([]byte("\x20a/")) != 0 {
		t.Error("a token is valid after its expiry")
	}
	if _, err := Change(l, "root", []*adminpb.AccessChange{add}, 100); !errors.Is(err, ErrInvalid) {
		t.Errorf("an expired token was accepted: %v", err)
	}
}

// Keyspace permissions come from the user and the user's roles, and do not affect other keyspaces
// or native keys.
func TestKeyspacePermissions(t *testing.T) {
	t.Parallel()
	grant := func(who, name string, r Permissions) *adminpb.AccessChange {
		return &adminpb.AccessChange{Name: who, What: &adminpb.AccessChange_GrantKeyspace{
			GrantKeyspace: &metapb.KeyspaceGrant{Keyspace: name, Rights: uint32(r)},
		}}
	}
	revoke := func(who, name string, r Permissions) *adminpb.AccessChange {
		return &adminpb.AccessChange{Name: who, What: &adminpb.AccessChange_RevokeKeyspace{
			RevokeKeyspace: &metapb.KeyspaceGrant{Keyspace: name, Rights: uint32(r)},
		}}
	}
	list, err := Change(nil, "root", []*adminpb.AccessChange{
		grant("role:ops", "events", Read), grant("ann", "orders", Admin), grant("ann", "orders", Read),
		{Name: "ann", What: &adminpb.AccessChange_GiveRole{GiveRole: "ops"}},
	}, 1)
	if err != nil {
		t.Fatal(err)
	}
	ann := setOf(list, "ann")
	for name, want := range map[string]Permissions{"orders": all, "events": Read, "default": 0, "": 0} {
		if got := ann.Keyspace(name); got != want {
			t.Errorf("%q: %v, want %v", name, got, want)
		}
	}
	if ann.Any() || fmt.Sprint(ann.Keyspaces()) != "[events orders]" {
		t.Errorf("%+v", ann)
	}
	for caller, changes := range map[string][]*adminpb.AccessChange{
		"root": {
			grant("bob", "Orders", Read), grant("bob", "", Read), grant("bob", "orders", 0),
			revoke("ann", "events", Read), revoke("bob", "orders", Read),
		},
		"ann": {grant("bob", "events", Read), revoke("role:ops", "events", Read)},
		"bob": {grant("bob", "orders", Read)},
	} {
		for _, c := range changes {
			if _, err := Change(list, caller, []*adminpb.AccessChange{c}, 1); err == nil {
				t.Errorf("%s: %v was allowed", caller, c)
			}
		}
	}
	list, err = Change(list, "ann", []*adminpb.AccessChange{
		grant("bob", "orders", Write), revoke("ann", "orders", Admin|Read),
	}, 1)
	if err != nil {
		t.Fatal(err)
	}
	if got := setOf(list, "bob").Keyspace("orders"); got != Write {
		t.Errorf("bob has %v", got)
	}
	if got := setOf(list, "ann").Keyspace("orders"); got != 0 {
		t.Errorf("ann still has %v", got)
	}
}

func TestARedactedListIsNotComplete(t *testing.T) {
	t.Parallel()
	l, err := Change(nil, "root", []*adminpb.AccessChange{change("ann", "a/=admin")}, 0)
	if err != nil || !Complete(l) || Complete(Redact(l, "ann")) {
		t.Fatalf("without tokens: %v, %v", l, err)
	}
	l, err = Change(l, "root", []*adminpb.AccessChange{{Name: "ann", What: &adminpb.AccessChange_AddToken{
		AddToken: &metapb.AccessToken{Hash: make([]byte, len(Hash{})), ExpiresMillis: 100},
	}}}, 0)
	if err != nil || !Complete(l) || Complete(Redact(l, "root")) {
		t.Errorf("with a token: %v, %v", l, err)
	}
}

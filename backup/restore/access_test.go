package restore

import (
	"bytes"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func TestAccessPlan(t *testing.T) {
	t.Parallel()
	now := time.UnixMilli(1e12)
	token := func(id byte, life time.Duration) *metapb.AccessToken {
		return &metapb.AccessToken{
			Hash: bytes.Repeat([]byte{id}, len(access.Hash{})), ExpiresMillis: now.Add(life).UnixMilli(),
		}
	}
	grant := func(prefix string, p access.Permissions) []*metapb.AccessGrant {
		return []*metapb.AccessGrant{{Prefix: []byte(prefix), Rights: uint32(p)}}
	}
	type tokens = []*metapb.AccessToken
	type entries = []*metapb.AccessEntry
	ann := &metapb.AccessEntry{
		Name: "ann", Roles: []string{"empty", "writers"}, Tokens: tokens{token(1, time.Hour)},
		Keyspaces: []*metapb.KeyspaceGrant{{Keyspace: "orders", Rights: uint32(access.Read)}},
	}
	empty := &metapb.AccessEntry{Name: "role:empty"}
	writers := &metapb.AccessEntry{Name: "role:writers", Grants: grant("app/", access.Write)}
	root := &metapb.AccessEntry{Name: "root", Grants: grant("", access.Admin)}
	withExpired := proto.CloneOf(ann)
	withExpired.Tokens = append(withExpired.Tokens, token(2, -time.Hour))
	saved := &metapb.AccessList{Version: 9, Entries: entries{
		withExpired, {Name: "me", Tokens: tokens{token(3, 2*time.Hour)}}, empty, writers, root,
	}}

	bob := &metapb.AccessEntry{Name: "bob", Roles: []string{"writers"}}
	inUse := token(4, 3*time.Hour)
	used := &metapb.AccessList{Version: 3, Entries: entries{
		{Name: "ann", Grants: grant("secret/", access.Read), Tokens: tokens{token(5, time.Hour)}}, bob,
		{Name: "me", Roles: []string{"admins"}, Tokens: tokens{inUse}},
		{Name: "role:admins", Grants: grant("", access.Admin)},
		{Name: "role:writers", Grants: grant("other/", access.Write)},
	}}
	me := func(all ...*metapb.AccessToken) *metapb.AccessEntry {
		return &metapb.AccessEntry{Name: "me", Grants: grant("", access.Admin), Tokens: all}
	}
	for name, c := range map[string]struct {
		list    *metapb.AccessList
		replace bool
		want    entries
	}{
		"new cluster": {&metapb.AccessList{}, false,
			entries{ann, me(token(3, 2*time.Hour)), empty, writers, root}},
		"replace": {used, true,
			entries{ann, me(inUse, token(3, 2*time.Hour)), empty, writers, root}},
		"merge": {used, false,
			entries{ann, bob, me(inUse, token(3, 2*time.Hour)), used.Entries[3], empty, writers, root}},
	} {
		list := c.list
		for _, run := range []string{"first run", "resumed"} {
			p, shown := &accessPlan{caller: "me", now: now}, access.Redact(list, "me")
			p.compare(shown, saved, c.replace)
			must(t, p.check(shown))
			var err error
			list, err = access.Change(list, "me", p.changes, now.UnixMilli())
			must(t, err)
			want := &metapb.AccessList{Version: list.Version, Entries: c.want}
			if !proto.Equal(list, want) {
				t.Errorf("%s, %s:\n%v\nwant\n%v", name, run, list, want)
			}
		}
	}
}

package health

import (
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func TestOnlyUsersWhoWriteUnderAQuotaHaveOne(t *testing.T) {
	user := func(name string, perms access.Permissions, prefix string) *metapb.AccessEntry {
		grant := &metapb.AccessGrant{Prefix: []byte(prefix), Rights: uint32(perms)}
		return &metapb.AccessEntry{Name: name, Grants: []*metapb.AccessGrant{grant}}
	}
	prefixes := []*adminpb.PrefixUsage{
		{Prefix: []byte("ads/"), QuotaBytes: new(int64(1 << 20))},
		{Prefix: []byte("pay/eu/"), QuotaBytes: new(int64(0))},
		{Prefix: []byte("rule/"), Rule: "rule"},
	}
	for _, c := range []struct {
		second *metapb.AccessEntry
		want   bool
	}{
		{user("outer", access.Write, "pay/"), true},
		{user("inner", access.Write, "pay/eu/x/"), true},
		{&metapb.AccessEntry{Name: "member", Roles: []string{"pay"}}, true},
		{user("beside", access.Write, "pay/us/"), false},
		{user("placed", access.Write, "rule/"), false},
		{user("scraper", access.Read, ""), false},
		{user("root", access.Admin, ""), false},
	} {
		list := &metapb.AccessList{Version: 1, Entries: []*metapb.AccessEntry{
			user("ads", access.Write, "ads/"), user("role:pay", access.Write, "pay/"), c.second,
		}}
		if got := severalUsersHaveQuotas(list, prefixes); got != c.want {
			t.Errorf("with %s: got %v", c.second.Name, got)
		}
	}
}

func TestTheMetricsNoteNamesOnlyMembersWithoutTheFlag(t *testing.T) {
	node := func(id uint64, flag *bool) *adminpb.NodeStatus {
		return &adminpb.NodeStatus{Node: &metapb.NodeDescriptor{NodeId: id, MetricsByPermission: flag}}
	}
	gone := node(9, nil)
	gone.Standing = metapb.NodeStanding_NODE_STANDING_DECOMMISSIONED
	for want, second := range map[string]*bool{
		"": new(true),
		"n2: start the nodes with --metrics-by-permission": new(false),
	} {
		s := &Report{Nodes: []Node{newNode(node(1, new(true))), newNode(node(2, second)), newNode(gone)}}
		s.NoteOpenMetrics()
		if _, got, _ := strings.Cut(strings.Join(s.Notes, ""), "metrics of "); got != want {
			t.Errorf("got %q, want %q", s.Notes, want)
		}
	}
}

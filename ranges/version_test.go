package ranges

import (
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/etcd/rbac"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestOnlyARequestThatWouldSucceedNeedsAVersion(t *testing.T) {
	t.Parallel()
	var needed version.Cluster
	s := newSpace(t, func(c *Config) { c.NeedVersion = func(v version.Cluster) { needed = v } })
	ttl := kv.For(time.Hour)
	swap := func(e kv.Expect) kv.Request {
		return kv.Request{Verb: kv.VerbCompareAndSwap, Key: key("k"), Expect: e, Lifetime: ttl}
	}
	auth := func(c *rbac.Change) kv.Request {
		return kv.Request{Verb: kv.VerbRun, Key: s.head, Value: keyspace.ChangeAuth(c)}
	}
	s.leader(2).put("k", "text")
	for name, c := range map[string]struct {
		req  kv.Request
		want version.Cluster
	}{
		"condition fails": {swap(kv.ExpectAbsent), 0},
		"condition holds": {swap(kv.ExpectExists), version.Expiry},
		"not a number":    {kv.Request{Verb: kv.VerbAdd, Key: key("k"), Value: []byte("1"), Lifetime: ttl}, 0},
		"invalid batch": {kv.Request{Verb: kv.VerbAtomic, Ops: []kv.Op{
			{Key: key("a"), Lifetime: ttl}, {Key: key("b"), Lifetime: ttl, Delete: true},
		}}, 0},
		"no root user": {auth(&rbac.Change{AuthEnable: &pb.AuthEnableRequest{}}), 0},
		"new role": {
			auth(&rbac.Change{AuthRoleAdd: &pb.AuthRoleAddRequest{Name: "r"}}), version.KeyspaceControls,
		},
	} {
		l := s.leader(s.nodes[1].table.find(routeKey(&c.req)).id)
		needed, c.req.Identity = 0, l.identity()
		if resp := l.do(&c.req); needed != c.want || (resp.Code == kv.CodeUnavailable) != (c.want != 0) {
			t.Errorf("%s: needs version %d, want %d: %+v", name, needed, c.want, resp)
		}
	}
}

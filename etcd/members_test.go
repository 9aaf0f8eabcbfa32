package etcd

import (
	"crypto/tls"
	"net"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"
)

func TestMemberAddressesWorkForTheCaller(t *testing.T) {
	t.Parallel()
	pair := func(host1, clients1, host2, clients2 string) []Member {
		return []Member{{ID: 1, Host: host1, Clients: clients1}, {ID: 2, Host: host2, Clients: clients2}}
	}
	explicit := pair("a", "x:2379", "b", "y:2379")
	wildcard := pair("a", "[::]:2379", "b", "0.0.0.0:2379")
	oneMachine := pair("127.0.0.1", "[::]:2379", "127.0.0.1", "[::]:2389")
	ownPorts := []Member{
		{ID: 1, Host: "a", Ports: map[string]string{"orders": "a:2380"}},
		{ID: 2, Host: "b", Clients: "b:2379", Ports: map[string]string{"orders": "[::]:2390"}},
		{ID: 3, Host: "c", Clients: "c:2379", Ports: map[string]string{"": "c:2379"}},
	}
	for _, c := range []struct {
		name, keyspace, authority string
		members                   []Member
		want                      string
	}{
		{"explicit addresses", "", "proxy:1", explicit, "x:2379 y:2379"},
		{"no etcd port", "", "x:2379", pair("a", "x:2379", "b", ""), "x:2379 "},
		{"keyspace by name", "", "orders.keyspace:1", explicit, "orders.keyspace:1 orders.keyspace:1"},
		{"wildcards", "", "a:2379", wildcard, "a:2379 b:2379"},
		{"port mapping", "", "outside:32379", wildcard, "outside:32379 b:2379"},
		{"authority of another member", "", "b:2379", wildcard, "a:2379 b:2379"},
		{"list as authority", "", "#initially=[a:2379]", wildcard, "a:2379 b:2379"},
		{"IPv6", "", "", pair("fd00::1", "[::]:1", "fd00::2", "[::]:1"), "[fd00::1]:1 [fd00::2]:1"},
		{"one machine, remote caller", "", "box:2389", oneMachine, "box:2379 box:2389"},
		{"loopback of another machine", "", "a:2379", pair("a", "a:2379", "b", "127.0.0.1:2379"), "a:2379 "},
		{"ports of a keyspace", "orders", "a:2380", ownPorts, "a:2380 b:2390 "},
	} {
		s := New(Config{Self: 1, Keyspace: c.keyspace})
		if got := strings.Join(s.clientAddresses(c.authority, c.members), " "); got != c.want {
			t.Errorf("%s: got %q, want %q", c.name, got, c.want)
		}
	}
}

// A node with certificates may accept plaintext too.
func TestMemberURLsHaveTheSchemeOfTheCaller(t *testing.T) {
	t.Parallel()
	s := serve(t, newMemory())
	s.cfg.TLS = &tls.Config{MinVersion: tls.VersionTLS13}
	for want, auth := range map[string]credentials.AuthInfo{
		"http://10.0.0.1:2379": nil, "https://10.0.0.1:2379": credentials.TLSInfo{},
	} {
		ctx := peer.NewContext(t.Context(), &peer.Peer{Addr: &net.TCPAddr{}, AuthInfo: auth})
		r, err := s.MemberList(ctx, &pb.MemberListRequest{})
		if err != nil || r.Members[0].ClientURLs[0] != want {
			t.Errorf("got %v, %v, want %s", r, err, want)
		}
	}
}

package server

import (
	"context"
	"crypto/tls"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/rpc"
)

// certificates returns a directory with a CA, a node certificate for this machine, and a client
// certificate for ann.
func certificates(t *testing.T) (dir string) {
	t.Helper()
	dir = filepath.Join(t.TempDir(), "certs")
	a, err := certs.CreateCA(dir, 10)
	if err == nil {
		err = a.IssueNode(dir, []string{"127.0.0.1"}, 10)
	}
	if err == nil {
		err = a.IssueClient(dir, "ann", 10)
	}
	if err != nil {
		t.Fatal(err)
	}
	return dir
}

func TestSecureClusterRequiresCertificates(t *testing.T) {
	t.Parallel()
	dir := certificates(t)
	nodes := startCluster(t, 3, stableLeases, func(cfg *Config) { cfg.Certs = dir })
	nodes[0].healthy(t, 3, 0)
	at := nodes[1].cfg.Listen
	nodes[1].makeAdmin(t, "ann")
	ann, err := client.Open(t.Context(), []string{at}, client.WithCertificate(dir, "ann"))
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = ann.Close() }()
	if _, err := ann.Put(t.Context(), []byte("k"), []byte("v")); err != nil {
		t.Error(err)
	}
	// Leases depend on datagrams.
	if m := nodes[0].n.transport.Metrics(); m.SupportRequestsAnswered == 0 {
		t.Errorf("no datagram was answered: %+v", m)
	}
	stranger := certificates(t)
	var opening sync.WaitGroup
	for name, c := range map[string]struct {
		opts []client.Option
		says string
	}{
		"without a certificate": {nil, "this port requires TLS"},
		"with another cluster's certificate": {
			[]client.Option{client.WithCertificate(stranger, "")}, "another CA",
		},
	} {
		opening.Go(func() {
			soon, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			c.opts = append(c.opts, client.WithOpenTimeout(5*time.Second))
			if _, err := client.Open(soon, []string{at}, c.opts...); err == nil ||
				!strings.Contains(err.Error(), c.says) {
				t.Errorf("%s: got %v, want %q", name, err, c.says)
			}
			cancel()
		})
	}
	opening.Wait()
	id, err := certs.LoadClient(dir, "ann")
	if err != nil {
		t.Fatal(err)
	}
	conn, err := rpc.Dial(at, grpc.WithTransportCredentials(id.Credentials(false, nil)))
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = conn.Close() }()
	if _, err := adminpb.NewControlClient(conn).Report(t.Context(), &metapb.NodeReport{}); status.Code(
		err) != codes.PermissionDenied {
		t.Errorf("a user reports as a node: %v", err)
	}
	wantWeb(t, nodes[0].cfg.HTTP, id)
}

// wantWeb checks that HTTP serves only clients with a certificate.
func wantWeb(t *testing.T, at string, ann *certs.Identity) {
	t.Helper()
	trusting := ann.Client()
	trusting.NextProtos = nil // like a client that does not use gRPC
	anonymous := trusting.Clone()
	anonymous.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		return &tls.Certificate{}, nil
	}
	for name, c := range map[string]struct {
		url    string
		config *tls.Config
		serves bool
	}{
		"ann": {"https://", trusting, true}, "nobody": {"https://", anonymous, false},
		"plain": {"http://", nil, false},
	} {
		web := http.Client{Transport: &http.Transport{TLSClientConfig: c.config}}
		r, err := web.Get(c.url + at + "/metrics")
		if serves := err == nil && r.StatusCode == http.StatusOK; serves != c.serves {
			t.Errorf("%s: %v, %v", name, r, err)
		}
		if err == nil {
			_ = r.Body.Close()
		}
		web.CloseIdleConnections()
	}
}

// Each reachable port needs TLS or --insecure, at the first start and at every later one.
func TestAReachablePortNeedsTLS(t *testing.T) {
	t.Parallel()
	for flag, expose := range map[string]option{
		"--listen :0":          func(c *Config) { c.Listen, c.Advertise = ":0", "127.0.0.1:1" },
		"--http :0":            func(c *Config) { c.HTTP = ":0" },
		"--api :0":             func(c *Config) { c.API = ":0" },
		"--etcd :0":            func(c *Config) { c.Etcd = ":0" },
		"--etcd-keyspace a=:0": func(c *Config) { c.EtcdKeyspaces = []string{"a=:0"} },
	} {
		cfg := testConfig(t)
		expose(&cfg)
		for _, cfg.Insecure = range []bool{false, true, false} {
			s, err := New(cfg)
			if cfg.Insecure {
				noErrors(t, err)
				noErrors(t, s.Close())
			} else if err == nil || !strings.Contains(err.Error(), flag+" can be reached") {
				t.Fatalf("%s: %v", flag, err)
			}
		}
	}
}

func TestTheCertificateMustNameTheAdvertisedHost(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t)
	cfg.Certs, cfg.Advertise = certificates(t), "db7:7001"
	if _, err := New(cfg); err == nil || !strings.Contains(err.Error(), "flotilla cert node db7") {
		t.Errorf("got %v", err)
	}
}

// A rejected client always gets the reason, not just a broken connection.
func TestRejectedClientGetsTheReason(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t)
	cfg.Certs = certificates(t)
	r := run(t, cfg)
	stranger := certificates(t)
	ca, err := os.ReadFile(filepath.Join(cfg.Certs, "ca.crt"))
	if err == nil { // the client trusts the node, but not the reverse
		err = os.WriteFile(filepath.Join(stranger, "ca.crt"), ca, 0o644)
	}
	if err != nil {
		t.Fatal(err)
	}
	id, err := certs.LoadClient(stranger, "ann")
	if err != nil {
		t.Fatal(err)
	}
	for i := range 30 {
		conn, err := rpc.Dial(r.cfg.Listen, grpc.WithTransportCredentials(id.Credentials(false, nil)))
		if err != nil {
			t.Fatal(err)
		}
		_, err = adminpb.NewAdminClient(conn).Status(t.Context(), &adminpb.StatusRequest{LocalOnly: true})
		if err == nil || !strings.Contains(err.Error(), "another CA") {
			t.Errorf("attempt %d: %v", i, err)
		}
		_ = conn.Close()
	}
}

package server

import (
	"context"
	"crypto/tls"
	"net/http"
	"os"
	"path/filepath"
	"slices"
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
	"github.com/flotilla-kv/flotilla/server/internal/alarm"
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

// A reachable node without TLS starts, as in the first release, and warns at every start until
// --insecure acknowledges it. With the etcd API, it creates no cluster without that flag.
func TestAReachableNodeWithoutTLSWarns(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t)
	cfg.Advertise, cfg.Listen = "127.0.0.1:1", ":0"
	start := func() (warned bool, err error) {
		s, err := New(cfg)
		if err != nil {
			return false, err
		}
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		s.cfg.Ready = func(Info) { cancel() }
		err = s.Run(ctx)
		return slices.ContainsFunc(s.alarms.Active(), func(a alarm.Alarm) bool {
			return a.Severity == alarm.Warning && strings.Contains(a.Text, "--insecure")
		}), err
	}
	cfg.Etcd = "127.0.0.1:0"
	if _, err := start(); err == nil || !strings.Contains(err.Error(), "--insecure") {
		t.Fatalf("created with the etcd API: %v", err)
	}
	cfg.Etcd, cfg.RefuseInsecure = "", true
	if _, err := start(); err == nil || !strings.Contains(err.Error(), "--insecure") {
		t.Fatalf("created with --refuse-insecure: %v", err)
	}
	cfg.RefuseInsecure = false
	for _, cfg.Insecure = range []bool{false, true, false} {
		if warned, err := start(); err != nil || warned == cfg.Insecure {
			t.Errorf("--insecure=%v: warned %v, %v", cfg.Insecure, warned, err)
		}
	}
}

// A forgotten flag must not expose a node that has required TLS.
func TestASecureNodeDoesNotRestartWithoutTLS(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t)
	cfg.Listen, cfg.Advertise = ":0", "127.0.0.1:1"
	start := func() error {
		s, err := New(cfg)
		if err != nil {
			return err
		}
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		s.cfg.Ready = func(Info) { cancel() }
		return s.Run(ctx)
	}
	dir := certificates(t)
	cfg.Certs = dir
	if err := start(); err != nil {
		t.Fatal(err)
	}
	cfg.Certs = ""
	if err := start(); err == nil || !strings.Contains(err.Error(), "--insecure") {
		t.Errorf("opened: %v", err)
	}
	cfg.Insecure = true
	if err := start(); err != nil {
		t.Errorf("with --insecure: %v", err)
	}
	cfg.Insecure, cfg.Certs, cfg.Advertise = false, dir, "db7:7001"
	if err := start(); err == nil || !strings.Contains(err.Error(), "flotilla cert node db7") {
		t.Errorf("with a certificate for another host: %v", err)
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

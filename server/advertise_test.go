package server

import (
	"net"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/certs"
)

func TestANodeThatListensOnANameAdvertisesWhatItsCertificateCovers(t *testing.T) {
	t.Parallel()
	ca, err := certs.OpenCA(certificates(t))
	if err != nil {
		t.Fatal(err)
	}
	for hosts, want := range map[string]string{
		"localhost": "localhost", "127.0.0.1": "127.0.0.1", "localhost 127.0.0.1": "127.0.0.1",
		"": "127.0.0.1", // no TLS
	} {
		cfg := testConfig(t)
		if cfg.Listen = "localhost:0"; hosts != "" {
			cfg.Certs = t.TempDir()
			if err := ca.IssueNode(cfg.Certs, strings.Fields(hosts), 10); err != nil {
				t.Fatal(err)
			}
		}
		s, err := New(cfg)
		if err != nil {
			t.Fatalf("certificate for %q: %v", hosts, err)
		}
		if _, port, _ := net.SplitHostPort(s.Addr()); s.advertise != want+":"+port {
			t.Errorf("certificate for %q: the node advertises %s", hosts, s.advertise)
		}
		_ = s.Close()
	}
}

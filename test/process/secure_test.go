package process

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

// A plaintext cluster enables TLS node by node without downtime: first clients connect without TLS,
// then with a certificate, and finally certificates are required.
func TestARunningClusterEnablesTLS(t *testing.T) {
	long(t)
	c := newCluster(t, 3)
	c.StartAll()
	dir := filepath.Join(t.TempDir(), "certs")
	for _, line := range []string{"create-ca", "node 127.0.0.1", "client root"} {
		args := append([]string{"cert", "--certs", dir}, strings.Fields(line)...)
		if r := c.Run("", "flotilla", args...); r.Code != 0 {
			t.Fatalf("%s: %s", line, r.Stderr)
		}
	}
	plain := startBackgroundWriters(c, c.Open(), 4)
	restart := func(p *process, w *writers, change func(flags []string) []string) {
		t.Helper()
		if err := p.Stop(); err != nil {
			t.Errorf("node %d: %v", p.ID, err)
		}
		p.Flags = change(p.Flags)
		w.awaitProgress(t, 20, 60*time.Second)
		p.Start()
		if r := c.Flotilla("health", "--wait", "90s", "--certs", dir); r.Code != 0 {
			t.Fatalf("after node %d was restarted: %s%s", p.ID, r.Stdout, r.Stderr)
		}
		w.awaitProgress(t, 20, 60*time.Second)
	}
	for _, p := range []*process{c.Nodes[2], c.Nodes[0], c.Nodes[1]} {
		restart(p, plain, func(flags []string) []string {
			return append(flags, "--certs", dir, "--accept-plaintext")
		})
	}
	root, err := client.Open(t.Context(), c.Endpoints(), client.WithCertificate(dir, "root"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = root.Close() })
	if failed := plain.fails.Load(); failed != 0 {
		t.Errorf("%d writes failed without TLS", failed)
	}
	plain.verify(t, root)
	secure := startBackgroundWriters(c, root, 4)
	for _, p := range c.Nodes {
		restart(p, secure, func(flags []string) []string {
			return slices.DeleteFunc(flags, func(f string) bool { return f == "--accept-plaintext" })
		})
	}
	if r := c.Flotilla("kv", "get", "w0/000000"); r.Code == 0 || !strings.Contains(r.Stderr, "--certs") {
		t.Errorf("without a certificate: exit code %d: %s%s", r.Code, r.Stdout, r.Stderr)
	}
	if failed := secure.fails.Load(); failed != 0 {
		t.Errorf("%d writes failed with certificates", failed)
	}
	secure.verify(t, root)
}

package process

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/test/wait"
)

func TestARevocationReachesAStandbyAndARestoredCluster(t *testing.T) {
	long(t)
	dir := t.TempDir()
	in := func(name string) string { return filepath.Join(dir, name) }
	tool := newCluster(t, 0)
	tool.Add() // never started: commands need an endpoint
	cert := func(args ...string) {
		t.Helper()
		tool.wantCode(0, append(append([]string{"cert"}, args...), "--certs", in("ca"))...)
	}
	cert("create-ca")
	for _, user := range []string{"root", "bob", "eve"} {
		cert("client", user, "--out", in(user))
	}
	// Each node has a directory of its own.
	start := func(nodes ...string) *pairedSite {
		s := &pairedSite{cluster: newCluster(t, 0), t: t}
		s.env = []string{
			"FLOTILLA_CERTS=" + in("root"), "FLOTILLA_BACKUP=" + in("backup"), "FLOTILLA_BACKUP_KEY=" + in("key"),
		}
		for _, name := range nodes {
			cert("node", "127.0.0.1", "--out", in(name))
			s.Add("--certs", in(name), "--open-http")
		}
		s.Wrapper = append([]string{"env"}, s.env...)
		s.StartAll()
		return s
	}
	a, b, c := start("a"), start("b1", "b2", "b3"), start("c")
	backUp := func(revoked string) {
		a.wantCode(0, "cert", "revoke", in(revoked+"/client."+revoked+".crt"), "--certs", in("a"))
		a.wantCode(0, "backup", "run", "--once", "--every", "1h")
	}
	a.wantCode(0, "access", "grant", "eve", "admin", "--all")
	a.wantCode(0, "backup", "init")
	a.wantCode(0, "backup", "run", "--once", "--every", "1h")
	follower := b.spawn("standby", "run")
	follower.AwaitLog("following the backup", wait.Timeout)
	backUp("bob")
	wait.For(t, "the standby to copy the revocation", func() bool {
		_, err := os.Stat(in("b3/revoked.pem"))
		return err == nil
	})
	b.must(follower.Stop())
	b.wantCode(0, "mode", "--certs", in("eve"))
	backUp("eve")
	for _, node := range []string{"b1", "b2", "b3"} { // which must not revoke each other
		a.wantCode(0, "cert", "revoke", in(node+"/node.crt"), "--certs", in("a"))
	}
	a.wantCode(0, "backup", "run", "--once", "--every", "1h")
	b.spawn("standby", "promote", "--drill", "--as-is").AwaitLog("n3 depends on a revoked key", wait.Timeout)
	c.wantCode(0, "mode", "offline", "--reason", "its standby has taken over")
	c.wantRefusal("--allow-outdated", "standby", "run", "--replace")
	if _, err := os.Stat(in("c/revoked.pem")); err == nil {
		t.Error("a refused command has revoked keys")
	}
	c.wantCode(0, "mode", "read-write", "--force")
	c.wantCode(0, "restore")
	for _, s := range []*pairedSite{b, c} {
		s.wantCode(0, "kv", "put", "k", "v")
		for _, user := range []string{"bob", "eve"} {
			s.wantRefusal("revoked", "kv", "get", "k", "--certs", in(user))
		}
	}
	for _, node := range []string{"b1", "b2", "b3"} {
		if n := strings.Count(textOf(t, in(node+"/revoked.pem")), "BEGIN"); n != 2 {
			t.Errorf("%s has revoked %d keys, want 2", node, n)
		}
	}
}

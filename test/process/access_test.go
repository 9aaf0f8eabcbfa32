package process

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/test/testcluster"
)

// Follows docs/operate/security.md on permissions, tokens and invitations, using only the CLI.
func TestPermissionsThroughTheCLI(t *testing.T) {
	quick(t)
	dir := filepath.Join(t.TempDir(), "certs")
	audit := filepath.Join(t.TempDir(), "audit")
	c := newCluster(t, 1, "--certs", dir, "--audit-log", audit)
	for _, line := range []string{"create-ca", "node 127.0.0.1", "client root", "client ann"} {
		args := append([]string{"cert", "--certs", dir}, strings.Fields(line)...)
		if r := c.Run("", "flotilla", args...); r.Code != 0 {
			t.Fatalf("%s: %s", line, r.Stderr)
		}
	}
	t.Cleanup(func() { c.Nodes[0].Kill() })
	c.Nodes[0].Start()
	as := func(user, line string) result {
		return c.Flotilla(append([]string{"--certs", dir, "--user", user}, strings.Fields(line)...)...)
	}
	if r := as("root", "health --wait 60s"); r.Code != 0 {
		t.Fatal(r.Stdout, r.Stderr)
	}
	for _, step := range []struct {
		user, line string
		code       int
		says       string
	}{
		{"root", "put b/k v", 0, ""},
		{"ann", "get b/k", 7, "flotilla access grant ann"},
		{"ann", "access token ann", 7, "not a cluster administrator"},
		{"root", "access grant bob read app/ --also ann", 0, "OK"},
		{"root", "access grant prometheus metrics", 0, "OK"},
		{"root", "access grant prometheus metrics app/", 1, "omit the prefix"},
		{"ann", "put app/k v", 7, "permission denied"},
		{"root", "access grant role:writers write app/", 0, "OK"},
		{"root", "access grant ann role:writers", 0, "OK"},
		{"ann", "put app/k v", 0, ""},
		{"ann", "get b/k", 7, "permission denied"},
		{"ann", "scan", 7, "permission denied"},
		{"ann", "status", 7, "not a cluster administrator"},
		{"ann", "nodes invite", 7, "not a cluster administrator"},
		{"ann", "access grant ann admin --all", 7, "permission denied"},
		{"root", "access revoke root admin --all", 1, "no cluster administrator would remain"},
		{"root", "access grant ann read", 2, "--all"},
		{"root", "access grant ann fly app/", 2, "read, write, admin or metrics"},
		{"ann", "access ls", 0, "role:writers"},
		{"root", "access ls -o json", 0, `"prefix":"app/"`},
		{"root", "etcd create orders", 0, ""},
		{"root", "etcd rm orders", 0, ""},
		{"root", "nodes invite", 0, "--join-token flotilla-join-"},
	} {
		r := as(step.user, step.line)
		if text := r.Stdout + r.Stderr; r.Code != step.code || !strings.Contains(text, step.says) {
			t.Errorf("%s: %s: exit code %d, %s", step.user, step.line, r.Code, text)
		}
	}
	r := as("root", "access token ann")
	if r.Code != 0 {
		t.Fatal(r.Stderr)
	}
	t.Run("token", func(t *testing.T) {
		get := testcluster.Run(t, "", "env", "FLOTILLA_TOKEN="+strings.TrimSpace(r.Stdout),
			testcluster.Binary(t, "flotilla"), "--endpoints", c.Nodes[0].Listen, "get", "app/k")
		if get.Code != 0 || get.Stdout != "v\n" {
			t.Errorf("with the token: exit code %d, %s%s", get.Code, get.Stdout, get.Stderr)
		}
		get = testcluster.Run(t, "", "env", "FLOTILLA_TOKEN="+strings.TrimSpace(r.Stdout), "FLOTILLA_CERTS="+dir,
			"FLOTILLA_USER=root", testcluster.Binary(t, "flotilla"), "--endpoints", c.Nodes[0].Listen, "get", "b/k")
		if get.Code != 7 {
			t.Errorf("a certificate in the environment took precedence: %d, %s", get.Code, get.Stdout)
		}
	})
	log := textOf(t, audit)
	for _, want := range []string{
		`"order":"ChangeAccess"`, `"user":"ann"`, "audit: refused",
		`{\"keyspace\":\"orders\",\"kind\":\"settings\"}`,
		`{\"keyspace\":\"orders\",\"kind\":\"compact\"}`,
	} {
		if !strings.Contains(log, want) {
			t.Errorf("the audit log has no %s:\n%s", want, log)
		}
	}
}

func textOf(t *testing.T, path string) string {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(data)
}

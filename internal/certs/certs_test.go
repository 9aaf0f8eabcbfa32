package certs

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func newCA(t *testing.T) *CA {
	t.Helper()
	a, err := CreateCA(filepath.Join(t.TempDir(), "certs"), CADays)
	if err != nil {
		t.Fatal(err)
	}
	return a
}

// at returns a copy of the CA whose clock is shifted by the given number of days.
func (a *CA) at(days int) *CA {
	moved := *a
	moved.now = func() time.Time { return time.Now().AddDate(0, 0, days) }
	return &moved
}

func node(t *testing.T, a *CA, hosts ...string) *Identity {
	t.Helper()
	out := t.TempDir()
	if err := a.IssueNode(out, hosts, 10); err != nil {
		t.Fatal(err)
	}
	// skips validation, because tests also need invalid certificates
	return must(loadClient(out, nodeFile))(t)
}

func user(t *testing.T, a *CA, name string) *Identity {
	t.Helper()
	out := t.TempDir()
	if err := a.IssueClient(out, name, 10); err != nil {
		t.Fatal(err)
	}
	return must(LoadClient(out, ""))(t)
}

func must(i *Identity, err error) func(*testing.T) *Identity {
	return func(t *testing.T) *Identity {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return i
	}
}

// handshake connects a client to a server under a host name, and returns the errors of both sides.
func handshake(t *testing.T, client, server *Credentials, name string) (peer Peer, called, heard error) {
	t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	answer := make(chan error, 1)
	go func() {
		raw, err := ln.Accept()
		if err != nil {
			answer <- err
			return
		}
		defer raw.Close()
		conn, who, err := server.ServerHandshake(raw)
		if err == nil {
			peer = who.(Peer)
			_, err = io.WriteString(conn, "hello")
		}
		answer <- err
	}()
	raw, err := net.Dial("tcp", ln.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer raw.Close()
	conn, _, called := client.ClientHandshake(context.Background(), name, raw)
	if called == nil {
		if _, err := io.WriteString(conn, "PRI "); err == nil {
			_, called = io.ReadFull(conn, make([]byte, 5))
		}
	}
	raw.Close()
	return peer, called, <-answer
}

func TestNodesAndUsersAuthenticateEachOther(t *testing.T) {
	t.Parallel()
	a := newCA(t)
	server := node(t, a, "127.0.0.1", "::1", "db.example")
	for name, id := range map[string]*Identity{NodeName: node(t, a, "other"), "ann": user(t, a, "ann")} {
		for _, at := range []string{"127.0.0.1:7001", "[::1]:7001", "db.example:7001", "db.example"} {
			who, called, heard := handshake(t, id.Credentials(false, nil), server.Credentials(false, nil), at)
			if called != nil || heard != nil || who.Name != name || who.AuthType() != "tls" {
				t.Errorf("%s at %s: %+v, %v, %v", name, at, who, called, heard)
			}
		}
	}
}

// For each kind of bad certificate, a one-line error names it and the remedy.
func TestEveryWrongCertificateIsNamed(t *testing.T) {
	t.Parallel()
	a, other := newCA(t), newCA(t)
	good, ann := node(t, a, "127.0.0.1"), user(t, a, "ann")
	// Both sides trust the same CA, but the certificate was issued by a different CA.
	mixed := func(of *Identity) *Identity {
		of.now.roots = ann.now.roots
		return of
	}
	posing := func(kind string, of *Identity) *Identity {
		of.file = kind
		return of
	}
	for name, c := range map[string]struct {
		client, server *Identity
		at             string
		called, heard  string
	}{
		"node certificate expired": {ann, node(t, a.at(-20), "127.0.0.1"), "", "expired on", ""},
		"node certificate not yet valid": {
			ann, node(t, a.at(5), "127.0.0.1"), "", "one of the clocks is wrong", "",
		},
		"node certificate for other hosts": {
			ann, node(t, a, "db1", "10.0.0.1"), "", "is for db1, 10.0.0.1, not for 127.0.0.1", "",
		},
		"the remedy keeps the node's hosts": {
			ann, node(t, a, "db1"), "", "the names that it must keep", "",
		},
		"the node's CA differs":      {ann, node(t, other, "127.0.0.1"), "", "signed by another CA", ""},
		"a user poses as a node":     {ann, posing("node", user(t, a, "eve")), "", "lists no hosts", ""},
		"client certificate expired": {user(t, a.at(-20), "bob"), good, "", "has expired", "expired on"},
		"client certificate not yet valid": {
			user(t, a.at(5), "bob"), good, "", "not yet valid", "one of the clocks is wrong",
		},
		"the client's CA differs": {
			mixed(user(t, other, "bob")), good, "", "signed by another CA", "signed by another CA",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			_, called, heard := handshake(t, c.client.Credentials(false, nil),
				c.server.Credentials(false, nil), "127.0.0.1:7001")
			if called == nil || !strings.Contains(called.Error(), c.called) ||
				strings.Contains(called.Error(), "\n") {
				t.Errorf("client error is %v, want %q", called, c.called)
			}
			if c.heard != "" && (heard == nil || !strings.Contains(heard.Error(), c.heard)) {
				t.Errorf("node error is %v, want %q", heard, c.heard)
			}
		})
	}
}

func TestPlaintextIsRefusedExceptDuringMigration(t *testing.T) {
	t.Parallel()
	a := newCA(t)
	server, ann := node(t, a, "127.0.0.1"), user(t, a, "ann")
	refused := make(chan error, 1)
	strict := server.Credentials(false, func(_ net.Addr, why error) { refused <- why })
	if who, _, _ := handshake(t, plaintext(ann), strict, "a:1"); who.Name != "" {
		t.Errorf("without TLS: %+v", who)
	}
	if why := <-refused; !errors.Is(why, ErrNoTLS) {
		t.Errorf("told: %v", why)
	}
	who, called, heard := handshake(t, plaintext(ann), server.Credentials(true, nil), "a:1")
	if called != nil || heard != nil || who.Name != "" || who.AuthType() != "plaintext" {
		t.Errorf("during the migration to TLS: %+v, %v, %v", who, called, heard)
	}
}

// plaintext returns credentials that skip the TLS attempt.
func plaintext(i *Identity) *Credentials {
	c := i.Credentials(true, nil)
	c.plain.add("a:1")
	return c
}

// A node without TLS is reachable only while the cluster migrates to TLS.
func TestPeerWithoutTLSIsRedialedInPlaintext(t *testing.T) {
	t.Parallel()
	ann := user(t, newCA(t), "ann")
	for _, moves := range []bool{true, false} {
		c := ann.Credentials(moves, nil)
		for attempt := range 2 {
			here, there := net.Pipe()
			go func() {
				_, _ = there.Read(make([]byte, 4096))
				_, _ = io.WriteString(there, "HTTP/1.1 400 Bad Request\r\n\r\n")
				_ = there.Close()
			}()
			_, _, err := c.ClientHandshake(t.Context(), "old:7001", here)
			if (err == nil) != (moves && attempt == 1) {
				t.Errorf("migrating %v, attempt %d: %v", moves, attempt, err)
			}
			_ = here.Close()
		}
	}
}

func TestNewFilesAreReloaded(t *testing.T) {
	t.Parallel()
	a := newCA(t)
	dir := t.TempDir()
	if err := a.IssueNode(dir, []string{"127.0.0.1"}, 10); err != nil {
		t.Fatal(err)
	}
	id := must(LoadNode(dir))(t)
	look := func() time.Time {
		id.checked = time.Time{}
		return id.Expires()
	}
	before := look()
	path := filepath.Join(dir, "node.crt")
	whole, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, whole[:100], 0o600); err != nil {
		t.Fatal(err)
	}
	for range 2 {
		if at := look(); !at.Equal(before) || id.Condition(time.Now()).Reload == "" {
			t.Errorf("truncated file: valid until %v, want %v; %+v", at, before, id.Condition(time.Now()))
		}
	}
	if err := os.WriteFile(path, whole, 0o600); err != nil {
		t.Fatal(err)
	}
	if files, _, err := a.Renew(dir, 50); err != nil || len(files) != 1 || !look().After(before) {
		t.Errorf("renewed %v, %v: valid until %v, before %v", files, err, look(), before)
	}
}

// Certificates signed before a CA renewal verify with the renewed CA, and vice versa.
func TestRenewedCAVerifiesOldCertificates(t *testing.T) {
	t.Parallel()
	a := newCA(t)
	old := node(t, a, "127.0.0.1")
	if files, _, err := a.Renew(a.dir, 0); err != nil || len(files) != 1 {
		t.Fatalf("renewed %v, %v", files, err)
	}
	again, err := OpenCA(a.dir)
	if err != nil {
		t.Fatal(err)
	}
	fresh := user(t, again, "ann")
	if _, called, heard := handshake(t, fresh.Credentials(false, nil), old.Credentials(false, nil),
		"127.0.0.1:1"); called != nil || heard != nil {
		t.Errorf("%v, %v", called, heard)
	}
}

func TestAKeyOfAnotherCertificateIsNoticed(t *testing.T) {
	t.Parallel()
	a, dir, other := newCA(t), t.TempDir(), t.TempDir()
	for _, out := range []string{dir, other} {
		if err := a.IssueNode(out, []string{"db1"}, 10); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.Rename(filepath.Join(other, "node.key"), filepath.Join(dir, "node.key")); err != nil {
		t.Fatal(err)
	}
	if _, err := LoadNode(dir); err == nil || !strings.Contains(err.Error(), "does not match the key") {
		t.Error(err)
	}
}

func TestBadInputLeavesNoCertificate(t *testing.T) {
	t.Parallel()
	a := newCA(t)
	out := t.TempDir()
	for name, err := range map[string]error{
		"no host":                a.IssueNode(out, nil, 10),
		"a port":                 a.IssueNode(out, []string{"db1:7001"}, 10),
		"an invalid host name":   a.IssueNode(out, []string{"db 1"}, 10),
		"no days":                a.IssueNode(out, []string{"db1"}, 0),
		"too many days":          a.IssueClient(out, "ann", maxDays+1),
		"an empty user":          a.IssueClient(out, "", 10),
		"a path":                 a.IssueClient(out, "../ann", 10),
		"the reserved node name": a.IssueClient(out, NodeName, 10),
		"a hidden file":          a.IssueClient(out, ".ann", 10),
		"a long name":            a.IssueClient(out, strings.Repeat("a", 65), 10),
		"a control character":    a.IssueClient(out, "ann\n", 10),
	} {
		if err == nil {
			t.Errorf("%s is accepted", name)
		}
	}
	if files, _ := filepath.Glob(filepath.Join(out, "*")); len(files) > 0 {
		t.Errorf("left: %v", files)
	}
	if _, err := CreateCA(a.dir, 10); err == nil {
		t.Error("a CA was overwritten")
	}
	if err := a.IssueClient(a.dir, "ann", 10); err != nil {
		t.Error(err)
	}
	if err := a.IssueClient(a.dir, "ann", 10); err == nil {
		t.Error("a certificate is overwritten")
	}
	if _, err := tls.LoadX509KeyPair(filepath.Join(a.dir, "client.ann.crt"),
		filepath.Join(a.dir, "client.ann.key")); err != nil {
		t.Error(err)
	}
}

// Peers reject a node whose CA has expired, even if its own certificate has not.
func TestCertificateExpiresNoLaterThanItsCA(t *testing.T) {
	t.Parallel()
	a := newCA(t)
	n := node(t, a, "127.0.0.1")
	if left := time.Until(n.Expires()); left > 11*24*time.Hour || left < 9*24*time.Hour {
		t.Errorf("valid for %v", left)
	}
	soon := *a.cert
	soon.NotAfter = time.Now().Add(time.Hour)
	chains := [][]*x509.Certificate{{n.now.pair.Leaf, &soon}}
	if got := firstToExpire(chains).NotAfter; !got.Equal(soon.NotAfter) {
		t.Errorf("valid until %v, its CA until %v", got, soon.NotAfter)
	}
	if _, _, err := a.Renew(a.dir, 5); err != nil {
		t.Fatal(err)
	}
	if left := time.Until(a.cert.NotAfter); left < (CADays-1)*24*time.Hour {
		t.Errorf("after renewing other certificates for 5 days, the CA is valid for %v", left)
	}
}

func TestANodeMustBeReachedAtAHostOfItsCertificate(t *testing.T) {
	t.Parallel()
	n := node(t, newCA(t), "db1", "10.0.0.1")
	for host, fine := range map[string]bool{
		"db1": true, "10.0.0.1": true, "127.0.0.1": false, "db2": false,
	} {
		if err := n.Require(host); (err == nil) != fine {
			t.Errorf("%s: %v", host, err)
		}
	}
}

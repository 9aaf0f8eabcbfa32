package certs

import (
	"bytes"
	"cmp"
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"errors"
	"io"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

const dayLong = 24 * time.Hour

func check(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

// pki holds a root CA, an intermediate CA and a node certificate, as an external tool would create
// them.
type pki struct {
	root, middle, leaf x509.Certificate
	withoutMiddle      bool
}

// writePKI applies change to the certificate templates, signs them, and writes the certificates to
// dir.
func writePKI(t *testing.T, dir string, change func(*pki)) {
	t.Helper()
	template := func(name string, ca bool) x509.Certificate {
		return x509.Certificate{
			SerialNumber: big.NewInt(7), Subject: pkix.Name{CommonName: name},
			NotBefore: time.Now().Add(-10 * dayLong), NotAfter: time.Now().Add(100 * dayLong),
			BasicConstraintsValid: true, IsCA: ca,
		}
	}
	p := pki{root: template("Root", true), middle: template("Middle", true), leaf: template(NodeName, false)}
	p.leaf.DNSNames = []string{"db1"}
	change(&p)
	sign := func(of, by *x509.Certificate, byKey crypto.Signer) (*x509.Certificate, crypto.Signer) {
		key, err := newKey()
		check(t, err)
		if byKey == nil {
			byKey = key
		}
		der, err := x509.CreateCertificate(rand.Reader, of, by, key.Public(), byKey)
		check(t, err)
		cert, err := x509.ParseCertificate(der)
		check(t, err)
		return cert, key
	}
	root, rootKey := sign(&p.root, &p.root, nil)
	middle, middleKey := sign(&p.middle, root, rootKey)
	leaf, leafKey := sign(&p.leaf, middle, middleKey)
	chain := encodeCerts(leaf, middle)
	if p.withoutMiddle {
		chain = encodeCerts(leaf)
	}
	check(t, writeFile(filepath.Join(dir, "ca.crt"), encodeCerts(root), 0o644),
		writeKey(filepath.Join(dir, "ca.key"), rootKey), writeKey(filepath.Join(dir, "middle.key"), middleKey),
		writeFile(filepath.Join(dir, "node.crt"), chain, 0o644),
		writeKey(filepath.Join(dir, "node.key"), leafKey))
}

func TestABadCertificateIsRefusedAtStartAndAtReload(t *testing.T) {
	t.Parallel()
	past, future := time.Now().Add(-dayLong), time.Now().Add(dayLong)
	server := []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}
	client := []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	for _, c := range []struct {
		says   string
		change func(*pki)
	}{
		{"node.crt expired on", func(p *pki) { p.leaf.NotAfter = past }},
		{"node.crt is not valid until", func(p *pki) { p.leaf.NotBefore = future }},
		{`intermediate CA certificate "CN=Middle"`, func(p *pki) { p.middle.NotAfter = past }},
		{"ca.crt expired on", func(p *pki) { p.root.NotAfter = past }},
		{`issuer "CN=Middle" is missing`, func(p *pki) { p.withoutMiddle = true }},
		{"lacks the extended key usage clientAuth", func(p *pki) { p.leaf.ExtKeyUsage = server }},
		{"lacks the extended key usage serverAuth", func(p *pki) { p.leaf.ExtKeyUsage = client }},
		{"lacks the extended key usage clientAuth", func(p *pki) { p.middle.ExtKeyUsage = server }},
		{"CA:TRUE", func(p *pki) { p.middle.IsCA = false }},
		{"keyCertSign", func(p *pki) { p.root.KeyUsage = x509.KeyUsageDigitalSignature }},
		{"path length", func(p *pki) { p.root.MaxPathLenZero = true }},
		{`common name "db1"`, func(p *pki) { p.leaf.Subject.CommonName = "db1" }},
		{"flotilla cert node db1", func(p *pki) { p.leaf.DNSNames = []string{"db2"} }},
	} {
		dir := t.TempDir()
		writePKI(t, dir, func(*pki) {})
		running := must(LoadNode(dir))(t)
		check(t, running.Require("db1"))
		before := running.state().pair.Leaf

		writePKI(t, dir, c.change)
		started, err := LoadNode(dir)
		if err == nil {
			err = started.Require("db1")
		}
		if err == nil || !strings.Contains(err.Error(), c.says) {
			t.Errorf("at start: %v, want %q", err, c.says)
		}
		reload(running)
		if got := running.Condition(time.Now()); got.Invalid != "" || !strings.Contains(got.Reload, c.says) ||
			!running.state().pair.Leaf.Equal(before) {
			t.Errorf("at reload: %+v, want %q", got, c.says)
		}

		writePKI(t, dir, func(*pki) {})
		reload(running)
		got := running.Condition(time.Now())
		if got != (Condition{}) || running.state().pair.Leaf.Equal(before) {
			t.Errorf("after the repair of %q: %+v", c.says, got)
		}
	}
}

// reload forces a reload, regardless of mtime granularity.
func reload(i *Identity) {
	i.mu.Lock()
	i.loaded = stamps{}
	i.mu.Unlock()
	i.Recheck(time.Now())
}

func TestTheExpiryOfEveryCertificateInTheChainIsReported(t *testing.T) {
	t.Parallel()
	soon := time.Now().Add(5 * dayLong)
	for says, change := range map[string]func(*pki){
		"the certificate ": func(p *pki) { p.leaf.NotAfter = soon },
		`"CN=Middle"`:      func(p *pki) { p.middle.NotAfter = soon },
		`"CN=Root"`:        func(p *pki) { p.root.NotAfter = soon },
	} {
		dir := t.TempDir()
		writePKI(t, dir, change)
		id := must(LoadNode(dir))(t)
		if c := id.Condition(time.Now()); c.Invalid != "" || !strings.Contains(c.Expiring, says) ||
			id.Expires().After(soon) {
			t.Errorf("before %s expires: %+v, valid until %v", says, c, id.Expires())
		}
		if c := id.Condition(soon.Add(time.Hour)); !strings.Contains(c.Invalid, says) {
			t.Errorf("after %s expired: %+v", says, c)
		}
	}
}

func TestRenewalKeepsWhatAnotherToolPutIntoACA(t *testing.T) {
	t.Parallel()
	// OpenSSL encodes a name as UTF8String, where Go chooses PrintableString.
	name, err := asn1.Marshal(pkix.RDNSequence{{{
		Type:  asn1.ObjectIdentifier{2, 5, 4, 3},
		Value: asn1.RawValue{Tag: asn1.TagUTF8String, Bytes: []byte("Example CA")},
	}}})
	check(t, err)
	dir := t.TempDir()
	writePKI(t, dir, func(p *pki) {
		p.root.RawSubject, p.root.MaxPathLen, p.root.PermittedDNSDomains = name, 1, []string{"db1"}
		p.root.NotAfter = time.Now().AddDate(30, 0, 0)
	})
	a, err := OpenCA(dir)
	check(t, err)
	old := a.cert
	files, skipped, err := a.Renew(dir+"/.", 0)
	if err != nil || len(files) != 1 || len(skipped) != 1 {
		t.Fatalf("renewed %v, skipped %v: %v", files, skipped, err)
	}
	got := must(LoadNode(dir))(t).state().cas[0] // the chain still verifies
	if !bytes.Equal(got.RawSubject, name) || got.MaxPathLen != 1 || len(got.PermittedDNSDomains) != 1 ||
		got.SerialNumber.Cmp(old.SerialNumber) != 0 || got.NotAfter.Before(old.NotAfter) {
		t.Errorf("the renewed CA differs: %+v", got)
	}
}

func TestAnIntermediateCARenewsItsLeavesButNotItself(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	writePKI(t, dir, func(*pki) {})
	s := must(LoadNode(dir))(t).state()
	cas := encodeCerts(s.chain[1], s.cas[0])
	check(t, os.Rename(filepath.Join(dir, "middle.key"), filepath.Join(dir, "ca.key")),
		writeFile(filepath.Join(dir, "ca.crt"), cas, 0o644))
	a, err := OpenCA(dir)
	check(t, err)
	if files, skipped, err := a.Renew(dir, 5); err != nil || len(files) != 1 || len(skipped) != 1 {
		t.Fatalf("renewed %v, skipped %v: %v", files, skipped, err)
	}
	after := must(LoadNode(dir))(t).state()
	if !bytes.Equal(encodeCerts(after.cas...), cas) || len(after.chain) != 2 ||
		after.chain[0].Equal(s.chain[0]) {
		t.Errorf("%d CAs, a chain of %d", len(after.cas), len(after.chain))
	}
}

func TestAnExpiredCASignsNothing(t *testing.T) {
	t.Parallel()
	err := newCA(t).at(CADays+1).IssueClient(t.TempDir(), "ann", 10)
	if err == nil || !strings.Contains(err.Error(), "renew it first") {
		t.Error(err)
	}
}

// trustOnly replaces the ca.crt of an identity.
func trustOnly(t *testing.T, i *Identity, cas ...*CA) {
	t.Helper()
	var data []byte
	for _, a := range cas {
		data = append(data, encodeCerts(a.cert)...)
	}
	check(t, writeFile(filepath.Join(i.dir, caCertFile), data, 0o644))
	reload(i)
}

// closeSpy is a connection that records whether it was closed locally.
type closeSpy struct {
	net.Conn
	closed atomic.Bool
}

func (c *closeSpy) Close() error {
	c.closed.Store(true)
	return c.Conn.Close()
}

// connect returns both ends of an established connection.
func connect(t *testing.T, client, server *Identity) (near, far *closeSpy) {
	t.Helper()
	a, b := net.Pipe()
	near, far = &closeSpy{Conn: a}, &closeSpy{Conn: b}
	accepted := make(chan *tls.Conn)
	go func() {
		conn := Accept(far, server.Callers(Protocol{}))
		_ = conn.Handshake() // ignored here: the connection returns the handshake error again on later use
		accepted <- conn
	}()
	conn, _, err := client.Credentials(false, nil).ClientHandshake(t.Context(), "db1:1", near)
	served := <-accepted
	check(t, err, served.Handshake())
	t.Cleanup(func() { _, _, _ = a.Close(), conn.Close(), served.Close() })
	return near, far
}

func TestConnectionsThatAreNoLongerTrustedAreClosed(t *testing.T) {
	t.Parallel()
	old, next := newCA(t), newCA(t)
	server, oldNode, newNode := node(t, next, "db1"), node(t, old, "db1"), node(t, next, "db1")
	server = must(LoadNode(server.dir))(t)
	ann, bob, eve := user(t, old, "ann"), user(t, next, "bob"), user(t, next, "eve")
	for _, i := range []*Identity{server, oldNode, newNode, ann} {
		trustOnly(t, i, old, next)
	}
	var rekeyed atomic.Int32
	server.SetHooks(Hooks{NodeDistrusted: func() { rekeyed.Add(1) }})
	conns := map[string]*closeSpy{}
	for name, client := range map[string]*Identity{"ann": ann, "bob": bob, "eve": eve, "new": newNode} {
		_, conns[name] = connect(t, client, server)
	}
	conns["old"], _ = connect(t, server, oldNode) // an outgoing connection
	want := func(after string, rekeys int32, closed string) {
		t.Helper()
		for name, conn := range conns {
			if conn.closed.Load() != strings.Contains(closed, name) {
				t.Errorf("after %s: the connection of %s is closed: %v", after, name, conn.closed.Load())
			}
		}
		if rekeyed.Load() != rekeys {
			t.Errorf("after %s: %d rekeys, want %d", after, rekeyed.Load(), rekeys)
		}
	}
	reload(server)
	want("a reload", 0, "")

	_, err := Revoke(server.dir, []string{eve.certPath()})
	check(t, err)
	reload(server)
	want("a revocation", 0, "eve")

	trustOnly(t, server, next)
	want("removing a CA", 1, "eve ann old new") // the trusted node reconnects for its new key

	_, conns["new"] = connect(t, newNode, server)
	server.Recheck(time.Now().Add(20 * dayLong))
	want("expiry", 1, "eve ann old bob")
	if n := len(server.open.matching(func(*peerCert) bool { return true })); n != 1 {
		t.Errorf("%d connections are tracked, want 1", n)
	}
}

func TestARevokedKeyStaysRevoked(t *testing.T) {
	t.Parallel()
	a := newCA(t)
	server, eve := must(LoadNode(node(t, a, "db1").dir))(t), user(t, a, "eve")
	leaked := filepath.Join(t.TempDir(), "leaked.crt")
	check(t, writeFile(leaked, encodeCerts(eve.state().pair.Leaf), 0o644))
	_, _, err := a.Renew(eve.dir, 0)
	check(t, err)
	reload(eve)
	for _, dir := range []string{a.dir, server.dir} {
		_, err := Revoke(dir, []string{leaked})
		check(t, err)
	}
	refused := func(when string) {
		t.Helper()
		reload(server)
		_, called, heard := handshake(t, eve.Credentials(false, nil), server.Credentials(false, nil), "db1:1")
		if called == nil || !strings.Contains(called.Error(), "revoked") || !errors.Is(heard, errRevoked) {
			t.Errorf("%s: %v, %v", when, called, heard)
		}
	}
	check(t, writeFile(server.certPath(), []byte("damaged"), 0o644))
	refused("with a renewed certificate, at a node whose own is damaged")
	check(t, writeFile(filepath.Join(server.dir, revokedFile), []byte("-----BEGIN PUBLIC KEY-----\nMF"), 0o644))
	refused("with a truncated list")
	_, called, heard := handshake(t, user(t, a, "eve").Credentials(false, nil),
		server.Credentials(false, nil), "db1:1")
	check(t, called, heard) // the same user with a new key

	if files, skipped, err := a.Renew(eve.dir, 0); err != nil || len(files) != 0 || len(skipped) != 1 {
		t.Errorf("renewed %v, skipped %v: %v", files, skipped, err)
	}
	if _, err := Revoke(a.dir, []string{filepath.Join(a.dir, caCertFile)}); err == nil {
		t.Error("the CA was revoked")
	}
	// openssl req -x509 marks every certificate as a CA, but only those in ca.crt are treated as
	// CAs.
	if _, err := Revoke(a.dir, []string{filepath.Join(newCA(t).dir, caCertFile)}); err != nil {
		t.Errorf("a certificate with CA:TRUE that is not in ca.crt: %v", err)
	}
	// Nodes that are added later receive the revocation list, whether their certificates are issued
	// manually or through a join token.
	request, err := NewRequest([]string{"db2"})
	check(t, err)
	cert, cas, err := a.Certify(request.Data)
	invited := t.TempDir()
	check(t, err, request.Store(invited, cert, cas))
	for _, dir := range []string{invited, node(t, a, "db2").dir} {
		if !must(LoadNode(dir))(t).state().revoked.has(eve.state().pair.Leaf) {
			t.Errorf("%s lacks the revoked key", dir)
		}
	}
}

func TestIssuingKeepsTheCAsOfTheTargetDirectory(t *testing.T) {
	t.Parallel()
	n := node(t, newCA(t), "db1")
	check(t, newCA(t).IssueClient(n.dir, "ann", 10))
	if cas := must(LoadNode(n.dir))(t).state().cas; len(cas) != 2 {
		t.Errorf("%d CAs, want 2", len(cas))
	}
}

// knowing returns credentials for a node that can prove that it knows the given tokens.
func knowing(i *Identity, tokens ...*Token) *Credentials {
	c := i.Credentials(false, nil)
	c.ProveTokens(func(id TokenID) ([sha256.Size]byte, bool, error) {
		for _, token := range tokens {
			if hash := token.Hash(); TokenID(hash[:]) == id {
				return hash, true, nil
			}
		}
		return [sha256.Size]byte{}, false, nil
	})
	return c
}

func TestAStartingNodeDoesNotPassForAnotherCluster(t *testing.T) {
	t.Parallel()
	token, err := NewUserToken(newCA(t).dir)
	check(t, err)
	starting := node(t, newCA(t), "db1").Credentials(false, nil)
	starting.ProveTokens(func(TokenID) ([sha256.Size]byte, bool, error) {
		return [sha256.Size]byte{}, false, errors.New("not loaded")
	})
	_, called, _ := handshake(t, token.Credentials(), starting, "db1:1")
	if called == nil || strings.Contains(called.Error(), "another cluster") {
		t.Errorf("the client got %v, want an error that it retries", called)
	}
}

func TestATokenOutlivesItsCA(t *testing.T) {
	t.Parallel()
	old, next := newCA(t), newCA(t)
	token, err := NewUserToken(old.dir)
	check(t, err)
	invitation, _, err := old.Invite(time.Hour)
	check(t, err)
	before, after, withKey := node(t, old, "db1"), node(t, next, "db1"), node(t, next, "db1")
	trustOnly(t, withKey, next, old)
	check(t, writeKey(filepath.Join(withKey.dir, caKeyFile), old.key))
	const other = "another cluster"
	for name, c := range map[string]struct {
		token  *Token
		server *Credentials
		says   string
	}{
		"the pinned CA":                {token, knowing(before), ""},
		"a node that offers no proofs": {token, before.Credentials(false, nil), ""},
		"a new CA":                     {token, knowing(after, token), ""},
		"a new CA, the old in ca.crt":  {token, knowing(withKey, token), ""},
		"an invitation":                {invitation, knowing(withKey), ""},
		"an invitation without ca.key": {invitation, knowing(after), other},
		"another cluster":              {token, knowing(after), other},
		"another cluster, no proofs":   {token, after.Credentials(false, nil), other},
		"another host":                 {token, knowing(node(t, next, "db2"), token), "not for db1"},
		"an expired node":              {token, knowing(node(t, next.at(-20), "db1"), token), "expired on"},
	} {
		_, called, _ := handshake(t, c.token.Credentials(), c.server, "db1:1")
		if (called == nil) != (c.says == "") || called != nil && !strings.Contains(called.Error(), c.says) {
			t.Errorf("%s: %v, want %q", name, called, c.says)
		}
	}
}

// A proof must be invalid in any other TLS session, or an attacker could relay it.
func TestAProofIsBoundToItsSession(t *testing.T) {
	t.Parallel()
	a := newCA(t)
	token, err := NewUserToken(a.dir)
	check(t, err)
	server, hash := knowing(node(t, a, "db1"), token), token.Hash()
	var proofs [2][sha256.Size]byte
	for n := range proofs {
		near, far := net.Pipe()
		go func() { _, _, _ = server.ServerHandshake(far) }()
		conn := tls.Client(near, &tls.Config{InsecureSkipVerify: true, NextProtos: []string{proofProtocol}})
		_, err := conn.Write(append([]byte{userProof}, hash[:len(TokenID{})]...))
		check(t, err)
		_, err = io.ReadFull(conn, proofs[n][:])
		check(t, err, near.Close())
	}
	if proofs[0] == proofs[1] {
		t.Error("two sessions got the same proof")
	}
}

// Revoking an issuer would lock out everything that it signed, but CA:TRUE alone does not make a
// certificate an issuer.
func TestRevokeRefusesIssuersButNotLeaves(t *testing.T) {
	t.Parallel()
	const signs, signsCerts = x509.KeyUsageDigitalSignature, x509.KeyUsageCertSign
	for name, c := range map[string]struct {
		change  func(*pki)
		target  int    // in the chain: 0 is the leaf, 1 the intermediate CA, 2 the root
		foreign bool   // revoke in a directory that does not have the chain
		bare    bool   // node.crt holds only the leaf
		trusted int    // what the directory's ca.crt holds; 0 means the root
		file    string // name of the file to revoke
		refused bool
	}{
		"intermediate in node.crt":           {target: 1, refused: true},
		"intermediate missing from node.crt": {bare: true, target: 1, refused: true},
		"issuer of the trusted CA":           {target: 2, trusted: 1, refused: true},
		"CA that only signs certificates": {
			change: func(p *pki) { p.middle.KeyUsage = signsCerts }, target: 1, foreign: true, refused: true,
		},
		"CA without a common name": {
			change: func(p *pki) { p.middle.Subject = pkix.Name{Organization: []string{"Example"}} },
			target: 1, foreign: true, refused: true,
		},
		"CA for other purposes": {
			change: func(p *pki) { p.middle.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageCodeSigning} },
			target: 1, foreign: true, refused: true,
		},
		"leaf":                      {},
		"leaf with CA:TRUE":         {change: func(p *pki) { p.leaf.IsCA = true }},
		"foreign leaf with CA:TRUE": {change: func(p *pki) { p.leaf.IsCA = true }, foreign: true},
		"leaf that may also sign certificates": {
			change: func(p *pki) { p.leaf.IsCA, p.leaf.KeyUsage = true, signs|signsCerts },
		},
		"CA-like leaf that is installed as node.crt": {
			change: func(p *pki) { p.leaf.IsCA, p.leaf.KeyUsage = true, signsCerts }, file: "node.crt",
		},
	} {
		dir := t.TempDir()
		if c.change == nil {
			c.change = func(*pki) {}
		}
		writePKI(t, dir, c.change)
		chain, err := readCerts(filepath.Join(dir, "node.crt"))
		roots, rootErr := readCerts(filepath.Join(dir, caCertFile))
		check(t, err, rootErr)
		chain = append(chain, roots...)
		if c.bare {
			check(t, writeFile(filepath.Join(dir, "node.crt"), encodeCerts(chain[0]), 0o644))
		}
		if c.trusted != 0 {
			check(t, writeFile(filepath.Join(dir, caCertFile), encodeCerts(chain[c.trusted]), 0o644))
		}
		if c.foreign {
			dir = newCA(t).dir
		}
		file := filepath.Join(t.TempDir(), cmp.Or(c.file, "target.pem"))
		check(t, writeFile(file, encodeCerts(chain[c.target]), 0o644))

		_, err = Revoke(dir, []string{file})
		revoked, readErr := readRevoked(dir)
		check(t, readErr)
		if (err != nil) != c.refused || revoked.has(chain[c.target]) == c.refused {
			t.Errorf("%s: error %v, %d keys revoked, want refused=%v", name, err, len(revoked), c.refused)
		}
	}
}

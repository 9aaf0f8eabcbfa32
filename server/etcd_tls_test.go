package server

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"io"
	"math/big"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/server/internal/alarm"
	"github.com/flotilla-kv/flotilla/test/testport"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// foreignCert is a certificate from a PKI that Flotilla did not create.
type foreignCert struct {
	tls.Certificate // with the intermediate CAs
	signer          crypto.Signer
}

func ecdsaKey(t *testing.T) crypto.Signer {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	noErrors(t, err)
	return key
}

// issue signs a certificate for 127.0.0.1. Without usages it is a CA's, and a nil CA makes it a root.
func (ca *foreignCert) issue(
	t *testing.T, name string, key crypto.Signer, days int, usages ...x509.ExtKeyUsage,
) *foreignCert {
	t.Helper()
	serial, err := rand.Int(rand.Reader, big.NewInt(1<<62))
	noErrors(t, err)
	of := &x509.Certificate{
		SerialNumber: serial, Subject: pkix.Name{CommonName: name, Organization: []string{"example"}},
		NotBefore: time.Now().AddDate(0, 0, -10), NotAfter: time.Now().AddDate(0, 0, days),
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, ExtKeyUsage: usages,
		BasicConstraintsValid: true, IsCA: len(usages) == 0,
		KeyUsage: x509.KeyUsageDigitalSignature | x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
	}
	parent, signer, intermediates := of, key, [][]byte(nil)
	if ca != nil {
		parent, signer = ca.Leaf, ca.signer
		if ca.Leaf.CheckSignatureFrom(ca.Leaf) != nil {
			intermediates = ca.Certificate.Certificate
		}
	}
	der, err := x509.CreateCertificate(rand.Reader, of, parent, key.Public(), signer)
	noErrors(t, err)
	leaf, err := x509.ParseCertificate(der)
	noErrors(t, err)
	chain := append([][]byte{der}, intermediates...)
	return &foreignCert{tls.Certificate{Certificate: chain, PrivateKey: key, Leaf: leaf}, key}
}

func foreignCA(t *testing.T, name string) *foreignCert {
	t.Helper()
	return (*foreignCert)(nil).issue(t, name, ecdsaKey(t), 100)
}

func (ca *foreignCert) client(t *testing.T, name string) *foreignCert {
	t.Helper()
	return ca.issue(t, name, ecdsaKey(t), 100, x509.ExtKeyUsageClientAuth)
}

func pemOf(all ...*foreignCert) (data []byte) {
	for _, c := range all {
		for _, der := range c.Certificate.Certificate {
			data = append(data, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})...)
		}
	}
	return data
}

// foreignPKI is the PKI of an etcd port. The server and its clients have different CAs.
type foreignPKI struct {
	certs.External
	serverCA, clientCA *foreignCert
	at                 string
}

func newForeignPKI(t *testing.T) *foreignPKI {
	t.Helper()
	dir := t.TempDir()
	p := &foreignPKI{
		External: certs.External{
			CertFile: filepath.Join(dir, "server.pem"), KeyFile: filepath.Join(dir, "server-key.pem"),
			TrustedCAFile: filepath.Join(dir, "clients.pem"), ClientCertAuth: true,
		},
		serverCA: foreignCA(t, "servers"), clientCA: foreignCA(t, "clients"), at: testport.Draw(t, 1)[0],
	}
	replaceFile(t, p.TrustedCAFile, pemOf(foreignCA(t, "unused"), p.clientCA))
	p.install(t, ecdsaKey(t), 100, x509.ExtKeyUsageServerAuth)
	return p
}

// install writes a new server certificate, signed by an intermediate CA.
func (p *foreignPKI) install(t *testing.T, key crypto.Signer, days int, usage x509.ExtKeyUsage) {
	t.Helper()
	der, err := x509.MarshalPKCS8PrivateKey(key)
	noErrors(t, err)
	intermediate := p.serverCA.issue(t, "intermediate", ecdsaKey(t), 100)
	replaceFile(t, p.KeyFile, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}))
	replaceFile(t, p.CertFile, pemOf(intermediate.issue(t, "control-1", key, days, usage)))
}

func (p *foreignPKI) config(t *testing.T) Config {
	t.Helper()
	cfg := testConfig(t)
	cfg.Etcd, cfg.EtcdTLS.External = p.at, p.External
	return cfg
}

// as returns the configuration of a client, which has no certificate if c is nil.
func (p *foreignPKI) as(c *foreignCert) *tls.Config {
	config := &tls.Config{RootCAs: x509.NewCertPool(), ServerName: "127.0.0.1"}
	config.RootCAs.AddCert(p.serverCA.Leaf)
	if c != nil {
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return &c.Certificate, nil
		}
	}
	return config
}

// tryEtcdPuts writes over gRPC and over JSON, with new connections. A nil config means plaintext.
func tryEtcdPuts(t *testing.T, at string, config *tls.Config) (overGRPC, overJSON error) {
	t.Helper()
	url, plain := "https://"+at, config == nil
	if plain {
		c := etcdAt(t, at)
		url = "http://" + at
		_, overGRPC = c.Put(c.ctx, &pb.PutRequest{Key: []byte("k")})
	} else {
		conn, err := grpc.NewClient("passthrough:///"+at,
			grpc.WithTransportCredentials(credentials.NewTLS(config)))
		noErrors(t, err)
		defer conn.Close()
		overGRPC = putAs(t, conn, t.Context())
	}
	web := &http.Client{Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}}
	resp, err := web.Post(url+"/v3/kv/put", "application/json", strings.NewReader(`{"key":"aw=="}`))
	if err != nil {
		return overGRPC, err
	}
	defer resp.Body.Close()
	if body, err := io.ReadAll(resp.Body); err != nil || resp.StatusCode != http.StatusOK {
		return overGRPC, fmt.Errorf("%s: %s (%v)", resp.Status, body, err)
	}
	return overGRPC, nil
}

func expectEtcdAccess(t *testing.T, who, at string, config *tls.Config, want bool) {
	t.Helper()
	overGRPC, overJSON := tryEtcdPuts(t, at, config)
	if (overGRPC == nil) != want || (overJSON == nil) != want {
		t.Errorf("%s: want access %v, got %v over gRPC and %v over JSON", who, want, overGRPC, overJSON)
	}
}

func onlyTLS12(config *tls.Config, suites ...uint16) *tls.Config {
	config.MaxVersion, config.CipherSuites = tls.VersionTLS12, suites
	return config
}

func TestAnEtcdPortAcceptsTheClientsOfItsOwnCAs(t *testing.T) {
	t.Parallel()
	for _, namesAreUsers := range []bool{true, false} { // each verifies clients differently
		p := newForeignPKI(t)
		revoked := p.clientCA.client(t, "revoked")
		crl, err := x509.CreateRevocationList(rand.Reader, &x509.RevocationList{
			Number: big.NewInt(1), RevokedCertificateEntries: []x509.RevocationListEntry{
				{SerialNumber: revoked.Leaf.SerialNumber, RevocationTime: time.Now()},
			},
		}, p.clientCA.Leaf, p.clientCA.signer)
		noErrors(t, err)
		p.ClientCertAuth, p.CRLFile = namesAreUsers, p.TrustedCAFile+".crl"
		replaceFile(t, p.CRLFile, crl)
		run(t, p.config(t))
		intermediate := p.clientCA.issue(t, "team", ecdsaKey(t), 100)
		for who, config := range map[string]*tls.Config{
			"a name with a colon": p.as(p.clientCA.client(t, "system:backup")),
			"no name":             p.as(p.clientCA.client(t, "")),
			"an intermediate CA":  p.as(intermediate.client(t, "ann")),
			"TLS 1.2":             onlyTLS12(p.as(p.clientCA.client(t, "ann"))),
		} {
			expectEtcdAccess(t, who, p.at, config, true)
		}
		for who, config := range map[string]*tls.Config{
			"plaintext":      nil,
			"no certificate": p.as(nil),
			"another CA":     p.as(p.serverCA.client(t, "ann")),
			"revoked":        p.as(revoked),
			"expired":        p.as(p.clientCA.issue(t, "ann", ecdsaKey(t), -1, x509.ExtKeyUsageClientAuth)),
			"a server":       p.as(p.clientCA.issue(t, "ann", ecdsaKey(t), 1, x509.ExtKeyUsageServerAuth)),
		} {
			expectEtcdAccess(t, who, p.at, config, false)
		}
	}
}

func TestOnlyClientCertAuthPassesVerifiedChainsToHandlers(t *testing.T) {
	t.Parallel()
	p := newForeignPKI(t)
	for _, p.ClientCertAuth = range []bool{true, false} {
		id, err := certs.LoadExternal(p.External)
		noErrors(t, err)
		near, far := net.Pipe()
		client := tls.Client(near, p.as(p.clientCA.client(t, "ann")))
		go func() { _, _ = io.Copy(io.Discard, client) }()
		_, info, err := id.Credentials(false, nil).ServerHandshake(far)
		noErrors(t, err, far.Close())
		if chains := info.(credentials.TLSInfo).State.VerifiedChains; (len(chains) > 0) != p.ClientCertAuth {
			t.Errorf("with ClientCertAuth %v there are %d chains", p.ClientCertAuth, len(chains))
		}
	}
}

func TestAnEtcdPortWithoutTrustedCAsRequiresOnlyTLS(t *testing.T) {
	t.Parallel()
	p := newForeignPKI(t)
	p.TrustedCAFile, p.ClientCertAuth = "", false
	cfg := p.config(t)
	cfg.EtcdTLS.CipherSuites = []string{"TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305"}
	run(t, cfg)
	expectEtcdAccess(t, "no certificate", p.at, p.as(nil), true)
	expectEtcdAccess(t, "a listed suite", p.at,
		onlyTLS12(p.as(nil), tls.TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256), true)
	expectEtcdAccess(t, "another suite", p.at,
		onlyTLS12(p.as(nil), tls.TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256), false)
	overGRPC, overJSON := tryEtcdPuts(t, p.at, nil)
	if overGRPC == nil || !strings.Contains(fmt.Sprint(overJSON), "use https://\n (<nil>)") {
		t.Errorf("plaintext: %v over gRPC, %v over JSON", overGRPC, overJSON)
	}
}

func TestAnEtcdPortReloadsItsFilesAndWarnsOfExpiry(t *testing.T) {
	t.Parallel()
	p := newForeignPKI(t)
	p.install(t, ecdsaKey(t), 5, x509.ExtKeyUsageServerAuth)
	r := run(t, p.config(t))
	alarms := func(name, says string) {
		t.Helper()
		wait.For(t, fmt.Sprintf("the alarm %q", name), func() bool {
			active := r.server.alarms.Active()
			if name == "" || len(active) != 1 {
				return name == "" && len(active) == 0
			}
			return active[0].Name == name && active[0].Severity != alarm.Problem &&
				strings.Contains(active[0].Text, says)
		})
	}
	alarms("certificate_expiring", p.CertFile)
	if left := time.Until(r.server.auth.CertificateExpiry()); left <= 0 || left > 6*24*time.Hour {
		t.Errorf("the certificate is reported as valid for %v", left)
	}
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	noErrors(t, err)
	p.install(t, key, 100, x509.ExtKeyUsageServerAuth)
	alarms("", "")

	p.install(t, key, 100, x509.ExtKeyUsageClientAuth)
	alarms("certificate_reload", "is not a server certificate")
	ann := p.clientCA.client(t, "ann")
	expectEtcdAccess(t, "the RSA certificate", p.at,
		onlyTLS12(p.as(ann), tls.TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256), true)

	conn, err := grpc.NewClient("passthrough:///"+p.at,
		grpc.WithTransportCredentials(credentials.NewTLS(p.as(ann))))
	noErrors(t, err, putAs(t, conn, t.Context()))
	defer conn.Close()
	next := foreignCA(t, "next")
	replaceFile(t, p.TrustedCAFile, pemOf(next))
	wait.For(t, "the connection of the removed CA's client to close", func() bool {
		return putAs(t, conn, context.Background()) != nil
	})
	expectEtcdAccess(t, "the new CA", p.at, p.as(next.client(t, "ann")), true)
}

func TestInASecureClusterOnlyDedicatedPortsUseTheirOwnCertificate(t *testing.T) {
	t.Parallel()
	p, shared := newForeignPKI(t), testport.Draw(t, 1)[0]
	cfg := p.config(t)
	cfg.Certs, cfg.Etcd, cfg.EtcdKeyspaces = certificates(t), shared, []string{"orders=" + p.at}
	run(t, cfg).makeAdmin(t, "ann")
	id, err := certs.LoadClient(cfg.Certs, "ann")
	noErrors(t, err)
	member := func(trustsForeignCA bool, c *foreignCert) *tls.Config {
		config := p.as(c)
		if !trustsForeignCA {
			config.RootCAs = id.Client().RootCAs
		}
		if c == nil {
			config.GetClientCertificate = id.Client().GetClientCertificate
		}
		return config
	}
	foreign := p.clientCA.client(t, certs.NodeName)
	expectEtcdAccess(t, "a foreign client at its port", p.at, member(true, foreign), true)
	expectEtcdAccess(t, "a foreign client at the shared port", shared, member(false, foreign), false)
	expectEtcdAccess(t, "a user at the foreign port", p.at, member(true, nil), false)
	expectEtcdAccess(t, "a user at the shared port", shared, member(false, nil), true)
	expectEtcdAccess(t, "TLS 1.2 at the shared port", shared, onlyTLS12(member(false, nil)), false)
}

func TestTLS12CanBeAllowedOnlyOnTheEtcdPort(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t)
	cfg.Certs, cfg.Etcd, cfg.EtcdTLS.MinVersion = certificates(t), testport.Draw(t, 1)[0], "TLS1.2"
	run(t, cfg).makeAdmin(t, "ann")
	id, err := certs.LoadClient(cfg.Certs, "ann")
	noErrors(t, err)
	config := onlyTLS12(id.Client())
	config.MinVersion, config.ServerName, config.NextProtos = tls.VersionTLS12, "127.0.0.1", nil
	expectEtcdAccess(t, "TLS 1.2", cfg.Etcd, config, true)
	if conn, err := tls.Dial("tcp", cfg.Listen, config); err == nil {
		t.Errorf("the native port accepted TLS 1.2 (%v)", conn.Close())
	}
}

func TestUnusableEtcdTLSSettingsAreRefusedAtStart(t *testing.T) {
	t.Parallel()
	for says, change := range map[string]func(*Config, *foreignPKI){
		"must be set together":           func(c *Config, _ *foreignPKI) { c.EtcdTLS.KeyFile = "" },
		"require --etcd-trusted-ca-file": func(c *Config, _ *foreignPKI) { c.EtcdTLS.TrustedCAFile = "" },
		"requires an etcd port":          func(c *Config, _ *foreignPKI) { c.Etcd = "" },
		"--etcd-keyspace default=":       func(c *Config, _ *foreignPKI) { c.Certs = certificates(t) },
		"must be TLS1.2 or TLS1.3":       func(c *Config, _ *foreignPKI) { c.EtcdTLS.MinVersion = "TLS1.1" },
		`unknown suite "RC5"`:            func(c *Config, _ *foreignPKI) { c.EtcdTLS.CipherSuites = []string{"RC5"} },
		"clients.pem.old is missing":     func(c *Config, _ *foreignPKI) { c.EtcdTLS.TrustedCAFile += ".old" },
		"not a certificate revocation":   func(c *Config, p *foreignPKI) { c.EtcdTLS.CRLFile = p.CertFile },
		"does not match the key":         func(c *Config, p *foreignPKI) { c.EtcdTLS.CertFile = p.TrustedCAFile },
		"require --etcd-cert-file and": func(c *Config, _ *foreignPKI) {
			c.EtcdTLS.CertFile, c.EtcdTLS.KeyFile = "", ""
		},
		"server.pem expired on": func(_ *Config, p *foreignPKI) {
			p.install(t, ecdsaKey(t), -1, x509.ExtKeyUsageServerAuth)
		},
	} {
		p := newForeignPKI(t)
		cfg := p.config(t)
		change(&cfg, p)
		s, err := New(cfg)
		if err == nil {
			_ = s.Close()
		}
		if !strings.Contains(fmt.Sprint(err), says) {
			t.Errorf("%v, want %q", err, says)
		}
	}
}

package certs

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"
)

const (
	// reloadInterval is how often the files are checked for changes and open connections are
	// revalidated.
	reloadInterval = time.Second
	// ALPN protocol names. gRPC requires HTTP/2.
	http2, http1 = "h2", "http/1.1"
)

// Identity is a process's certificate and key, and the CAs that it trusts. It is safe for
// concurrent use.
type Identity struct {
	dir, file string    // file is the base name, without an extension
	external  *External // if set, it names the files instead
	// the process is a node, so its certificate is validated
	serves bool
	open   connections

	mu        sync.Mutex
	now       *state
	hosts     []string  // hosts that the certificate must list
	checked   time.Time // when the files were last checked for changes
	loaded    stamps    // file stamps at the last load
	reloadErr error     // the error of the last reload, if some files could not be used
}

// LoadNode loads a node's certificate. It fails if other nodes or clients would reject the
// certificate.
func LoadNode(dir string) (*Identity, error) {
	i := &Identity{dir: dir, file: nodeFile, serves: true}
	if err := i.load(); err != nil {
		return nil, err
	}
	return i, nil
}

// LoadClient loads a user's certificate. If user is empty, it loads the only client certificate in
// dir or, if none exists, the node certificate.
func LoadClient(dir, user string) (*Identity, error) {
	if user != "" {
		return loadClient(dir, clientPrefix+user)
	}
	files, err := filepath.Glob(filepath.Join(escape(dir), clientPrefix+"*"+certSuffix))
	switch {
	case err != nil:
		return nil, fmt.Errorf("list certificates: %w", err)
	case len(files) == 0 && exists(filepath.Join(dir, nodeFile+certSuffix)):
		return loadClient(dir, nodeFile)
	case len(files) == 0:
		return nil, fmt.Errorf("%q has no client certificate (%sNAME%s): create one with \"flotilla cert client NAME\"", dir, clientPrefix, certSuffix)
	case len(files) > 1:
		var names []string
		for _, f := range files {
			name := strings.TrimPrefix(filepath.Base(f), clientPrefix)
			names = append(names, strings.TrimSuffix(name, certSuffix))
		}
		return nil, fmt.Errorf("%q has certificates for several users (%s): select one with --user", dir, strings.Join(names, ", "))
	}
	return loadClient(dir, strings.TrimSuffix(filepath.Base(files[0]), certSuffix))
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// escape quotes the glob metacharacters in a directory name.
func escape(dir string) string {
	return strings.NewReplacer(`\`, `\\`, "*", `\*`, "?", `\?`, "[", `\[`).Replace(dir)
}

// loadClient loads a client identity without validating the certificate: a client's ca.crt need not
// contain its own issuer, and the node reports why it rejects a certificate.
func loadClient(dir, file string) (*Identity, error) {
	i := &Identity{dir: dir, file: file}
	if err := i.load(); err != nil {
		return nil, err
	}
	return i, nil
}

// Expires returns the earliest expiry time in the identity's certificate chain.
func (i *Identity) Expires() time.Time { return i.state().expiring.NotAfter }

// Require returns an error if the certificate is not valid for host. Later reloads also reject
// certificates that are not valid for it.
func (i *Identity) Require(host string) error {
	i.mu.Lock()
	defer i.mu.Unlock()
	if err := i.covers(i.now.pair.Leaf, host); err != nil {
		return err
	}
	i.hosts = append(i.hosts, host)
	return nil
}

// Covers reports whether the certificate is valid for a host name or IP address.
func (i *Identity) Covers(host string) bool { return i.covers(i.state().pair.Leaf, host) == nil }

// Server returns a TLS configuration that requires client certificates. Use it with Accept.
func (i *Identity) Server() *tls.Config {
	return i.serverConfig(tls.RequireAndVerifyClientCert, Protocol{})
}

// Callers returns a TLS configuration for listeners whose clients may authenticate with a token
// instead of a certificate. Use it with Accept.
func (i *Identity) Callers(p Protocol) *tls.Config { return i.serverConfig(i.callerAuth(), p) }

func (i *Identity) callerAuth() tls.ClientAuthType {
	if i.external != nil {
		return i.external.clientAuth()
	}
	return tls.VerifyClientCertIfGiven
}

// serverConfig returns a TLS configuration that uses the latest files for each new connection. The
// ALPN protocols in extra take priority over HTTP.
func (i *Identity) serverConfig(auth tls.ClientAuthType, p Protocol, extra ...string) *tls.Config {
	protocols := append(extra, http2, http1)
	version := cmp.Or(p.MinVersion, tls.VersionTLS13)
	return &tls.Config{
		MinVersion: version,
		GetConfigForClient: func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
			s, conn := i.state(), hello.Conn
			return &tls.Config{
				MinVersion: version, CipherSuites: p.CipherSuites,
				Certificates: []tls.Certificate{s.served},
				ClientCAs:    s.roots, ClientAuth: auth, NextProtos: protocols,
				// Unlike VerifyPeerCertificate, this is also called for a resumed session.
				VerifyConnection: func(c tls.ConnectionState) error {
					return i.admit(s, conn, c, x509.ExtKeyUsageClientAuth)
				},
			}, nil
		},
	}
}

// Client returns a TLS configuration for dialing nodes.
func (i *Identity) Client() *tls.Config { return i.clientConfig(nil) }

// clientConfig is like Client, for a single connection. That connection is closed when the node is
// no longer trusted.
func (i *Identity) clientConfig(conn net.Conn) *tls.Config {
	s := i.state()
	return &tls.Config{
		MinVersion: tls.VersionTLS13, RootCAs: s.roots, NextProtos: []string{http2},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			// send it even if the node does not list its CA, so that the node reports why it is
			// rejected
			return &s.pair, nil
		},
		VerifyConnection: func(c tls.ConnectionState) error {
			if err := s.checkServer(c.PeerCertificates[0]); err != nil {
				return err
			}
			return i.admit(s, conn, c, x509.ExtKeyUsageServerAuth)
		},
	}
}

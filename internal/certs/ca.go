package certs

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/internal/atomicfile"
	"github.com/flotilla-kv/flotilla/internal/textfile"
)

// Default and maximum validity periods, in days.
const (
	CADays     = 3650
	NodeDays   = 730
	ClientDays = 365
	maxDays    = 36500

	// backdate moves the start of a certificate's validity into the past, to allow for clock skew.
	backdate = time.Hour
	// maxUserName is the X.509 limit on the length of a common name.
	maxUserName = 64
)

// CA is the certificate authority of a cluster.
type CA struct {
	dir  string
	cert *x509.Certificate
	key  crypto.Signer
	now  func() time.Time
}

// CreateCA creates a CA in a directory that does not have one.
func CreateCA(dir string, days int) (*CA, error) {
	for _, name := range []string{caCertFile, caKeyFile} {
		if _, err := os.Lstat(filepath.Join(dir, name)); !errors.Is(err, os.ErrNotExist) {
			return nil, fmt.Errorf("%s already exists, and replacing the CA would invalidate its certificates: choose another directory with --certs", filepath.Join(dir, name))
		}
	}
	key, err := newKey()
	if err != nil {
		return nil, err
	}
	a := &CA{dir: dir, key: key, now: time.Now}
	of := &x509.Certificate{
		Subject: pkix.Name{CommonName: "Flotilla CA", Organization: []string{"Flotilla"}},
		KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageCRLSign |
			x509.KeyUsageDigitalSignature,
		BasicConstraintsValid: true, IsCA: true, MaxPathLenZero: true,
	}
	if a.cert, err = a.sign(of, of, key.Public(), days); err != nil {
		return nil, err
	}
	if err := writeFile(filepath.Join(dir, caCertFile), encodeCerts(a.cert), 0o644); err != nil {
		return nil, err
	}
	return a, writeKey(filepath.Join(dir, caKeyFile), key)
}

// ErrNoCAKey means that a directory has no CA key.
var ErrNoCAKey = errors.New(caKeyFile + " is missing")

// OpenCA loads the CA in a directory.
func OpenCA(dir string) (*CA, error) {
	path := filepath.Join(dir, caKeyFile)
	data, err := textfile.Read(path)
	if errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("%w in %s: pass the CA's directory with --certs, or create a CA with \"flotilla cert create-ca\"", ErrNoCAKey, dir)
	} else if err != nil {
		return nil, fmt.Errorf("read the CA key: %w", err)
	}
	key, err := parseKey(data)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	all, err := readCerts(filepath.Join(dir, caCertFile))
	if err != nil {
		return nil, err
	}
	a := &CA{dir: dir, key: key, now: time.Now}
	for _, cert := range all {
		if isKeyOf(cert, key) && (a.cert == nil || cert.NotAfter.After(a.cert.NotAfter)) {
			a.cert = cert
		}
	}
	if a.cert != nil {
		return a, nil
	}
	return nil, fmt.Errorf("%s has no certificate for the key in %s: the files belong to different CAs", filepath.Join(dir, caCertFile), path)
}

// IssueNode issues a node certificate for the given host names or IP addresses, without ports. It
// writes the certificate, its key and ca.crt to the directory out.
func (a *CA) IssueNode(out string, hosts []string, days int) error {
	of := nodeTemplate()
	var err error
	if of.DNSNames, of.IPAddresses, err = parseHosts(hosts); err != nil {
		return err
	}
	return a.issue(out, nodeFile, of, days)
}

func nodeTemplate() *x509.Certificate {
	return &x509.Certificate{
		Subject: pkix.Name{CommonName: NodeName, Organization: []string{"Flotilla"}},
		// Nodes also connect to each other as clients.
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
}

func parseHosts(hosts []string) (names []string, addresses []net.IP, err error) {
	if len(hosts) == 0 {
		return nil, nil, errors.New("no hosts were specified: list the names or addresses at which the node is reached")
	}
	for _, host := range hosts {
		host = strings.TrimSpace(host)
		ip := net.ParseIP(strings.Trim(host, "[]"))
		switch _, _, err := net.SplitHostPort(host); {
		case ip != nil:
			addresses = append(addresses, ip)
		case err == nil:
			return nil, nil, fmt.Errorf("%q includes a port: specify only the host", host)
		case host == "" || strings.ContainsAny(host, " /:@\\"):
			return nil, nil, fmt.Errorf("%q is not a host name or IP address", host)
		default:
			names = append(names, host)
		}
	}
	return names, addresses, nil
}

// IssueClient issues a client certificate for a user.
func (a *CA) IssueClient(out, user string, days int) error {
	if err := CheckUser(user); err != nil {
		return err
	}
	return a.issue(out, clientPrefix+user, &x509.Certificate{
		Subject:     pkix.Name{CommonName: user, Organization: []string{"Flotilla"}},
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}, days)
}

// CheckUser validates a user name, which also becomes part of a file name.
func CheckUser(name string) error {
	fine := func(r rune) bool {
		return r >= 'a' && r <= 'z' || r >= 'A' && r <= 'Z' || r >= '0' && r <= '9' ||
			strings.ContainsRune("-_.@+", r)
	}
	switch i := strings.IndexFunc(name, func(r rune) bool { return !fine(r) }); {
	case name == "" || len(name) > maxUserName:
		return fmt.Errorf("user name %q has %d characters: it must have 1 to %d", name,
			len(name), maxUserName)
	case i >= 0:
		return fmt.Errorf("user name %q may contain only ASCII letters, digits and the characters -_.@+",
			name)
	case name == NodeName || name[0] == '.':
		return fmt.Errorf("user name %q is not allowed: choose another name", name)
	}
	return nil
}

func (a *CA) issue(out, file string, of *x509.Certificate, days int) error {
	if _, err := os.Lstat(filepath.Join(out, file+certSuffix)); !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("%s already exists: extend its validity with \"flotilla cert renew\", or choose another directory with --out", filepath.Join(out, file+certSuffix))
	}
	key, err := newKey()
	if err != nil {
		return err
	}
	of.KeyUsage = x509.KeyUsageDigitalSignature
	signed, err := a.sign(of, a.cert, key.Public(), days)
	if err != nil {
		return err
	}
	if out != a.dir {
		if err := a.copyTrust(out); err != nil {
			return err
		}
	}
	// Write the certificate last, so that a concurrent reader never finds it without its key.
	if err := writeKey(filepath.Join(out, file+keySuffix), key); err != nil {
		return err
	}
	return writeFile(filepath.Join(out, file+certSuffix), encodeCerts(signed), 0o644)
}

// copyTrust copies the CA certificates, node names and revoked keys from the CA's directory to out.
// It keeps existing entries, because running processes may depend on them.
func (a *CA) copyTrust(out string) error {
	all, err := readCerts(filepath.Join(a.dir, caCertFile))
	if err != nil {
		return err
	}
	path := filepath.Join(out, caCertFile)
	there, err := readCerts(path)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	there = slices.DeleteFunc(there, func(old *x509.Certificate) bool {
		return slices.ContainsFunc(all, func(c *x509.Certificate) bool { return sameCA(c, old) })
	})
	if err := writeFile(path, encodeCerts(append(all, there...)...), 0o644); err != nil {
		return err
	}
	if err := copyNodeNames(a.dir, out); err != nil {
		return err
	}
	revoked, err := readRevoked(a.dir)
	if err != nil {
		return err
	}
	return addRevoked(out, revoked)
}

// sameCA reports whether two CA certificates have the same subject and key, and are therefore
// interchangeable as issuers.
func sameCA(a, b *x509.Certificate) bool {
	return bytes.Equal(a.RawSubject, b.RawSubject) &&
		bytes.Equal(a.RawSubjectPublicKeyInfo, b.RawSubjectPublicKeyInfo)
}

// sign issues a certificate that is valid for the given number of days. A CA that re-signs itself
// (by == of) keeps its serial number, and its validity period can only grow.
func (a *CA) sign(
	of, by *x509.Certificate, public crypto.PublicKey, days int,
) (*x509.Certificate, error) {
	if days < 1 || days > maxDays {
		return nil, fmt.Errorf("invalid validity period of %d days: it must be 1 to %d",
			days, maxDays)
	}
	now := a.now()
	from, until := now.Add(-backdate), now.AddDate(0, 0, days)
	switch {
	case by == of && of.SerialNumber != nil:
		from = slices.MinFunc([]time.Time{from, of.NotBefore}, time.Time.Compare)
		until = slices.MaxFunc([]time.Time{until, of.NotAfter}, time.Time.Compare)
	case by == of:
	case now.After(by.NotAfter):
		return nil, fmt.Errorf("the CA in %s expired on %s, so nothing that it signs is valid: renew it first with \"flotilla cert renew\"",
			filepath.Join(a.dir, caCertFile), formatTime(by.NotAfter))
	case until.After(by.NotAfter):
		until = by.NotAfter // a certificate is useless after its CA expires
	}
	of.NotBefore, of.NotAfter = from, until // without a serial number, it gets a random one
	der, err := x509.CreateCertificate(rand.Reader, of, by, public, a.key)
	if err != nil {
		return nil, fmt.Errorf("sign a certificate: %w", err)
	}
	return x509.ParseCertificate(der)
}

func newKey() (crypto.Signer, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, fmt.Errorf("generate a key: %w", err)
	}
	return key, nil
}

func encodeCerts(all ...*x509.Certificate) (data []byte) {
	for _, cert := range all {
		data = append(data, pem.EncodeToMemory(&pem.Block{Type: certBlock, Bytes: cert.Raw})...)
	}
	return data
}

func writeKey(path string, key crypto.Signer) error {
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return fmt.Errorf("encode a key: %w", err)
	}
	return writeFile(path, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), 0o600)
}

// writeFile replaces a file atomically.
func writeFile(path string, data []byte, mode os.FileMode) error {
	return atomicfile.Write(path, data, mode, os.Rename)
}

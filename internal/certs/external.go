package certs

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/textfile"
)

// External describes a server certificate from a PKI that is separate from the cluster's, with the
// settings of etcd's client port. Its clients are never nodes or users of the cluster.
type External struct {
	// CertFile holds the server's certificate, followed by any intermediate CAs. It need not chain
	// to a CA in TrustedCAFile.
	CertFile, KeyFile string
	// TrustedCAFile, if set, makes every client present a certificate from one of its CAs.
	TrustedCAFile string
	// CRLFile, if set, holds revocation lists for client certificates, in DER or PEM format.
	CRLFile string
	// ClientCertAuth lets client certificates identify users. If it is false, they are verified,
	// but tls.ConnectionState.VerifiedChains stays empty.
	ClientCertAuth bool
}

// LoadExternal loads a server certificate and the CAs of its clients.
func LoadExternal(e External) (*Identity, error) {
	i := &Identity{external: &e, serves: true}
	if err := i.load(); err != nil {
		return nil, err
	}
	return i, nil
}

// Protocol restricts the TLS handshakes that a server accepts. The zero value allows only TLS 1.3.
type Protocol struct {
	MinVersion   uint16
	CipherSuites []uint16 // for TLS 1.2; nil selects the defaults of crypto/tls
}

func (e *External) clientAuth() tls.ClientAuthType {
	switch {
	case e.TrustedCAFile == "":
		return tls.NoClientCert
	case e.ClientCertAuth:
		return tls.RequireAndVerifyClientCert
	}
	return tls.RequireAnyClientCert // verified in Identity.admit
}

// validateExternal is validate for an external certificate. Only clients know its root CA, so the
// certificates in the file are checked one by one.
func (i *Identity) validateExternal(s *state, now time.Time) error {
	if err := i.inDate(s, s.expiring, now); err != nil {
		return err
	}
	if !allowsServer(s.pair.Leaf) {
		return fmt.Errorf("%s is not a server certificate: issue it with extendedKeyUsage=serverAuth", i.certPath())
	}
	valid := func(ca *x509.Certificate) bool { return i.inDate(s, ca, now) == nil }
	if len(s.cas) > 0 && !slices.ContainsFunc(s.cas, valid) {
		return i.inDate(s, slices.MaxFunc(s.cas, byExpiry), now)
	}
	return nil
}

// firstToExpireIn returns the certificate of an external chain that expires first. It ignores
// intermediate CAs that have expired, because bundles keep old cross-signatures that clients skip.
func firstToExpireIn(chain []*x509.Certificate, now time.Time) *x509.Certificate {
	first := chain[0]
	for _, cert := range chain[1:] {
		if cert.NotAfter.After(now) && cert.NotAfter.Before(first.NotAfter) {
			first = cert
		}
	}
	return first
}

// serialKey is the key of a serial number in revokedKeys. No DER-encoded public key starts this
// way. As in etcd, a serial number is revoked for all CAs.
func serialKey(serial fmt.Stringer) string { return "serial " + serial.String() }

// readCRL reads revocation lists. Their signatures are not checked, since anyone who can write the
// file can also write the trusted CAs.
func readCRL(path string) (revokedKeys, error) {
	revoked := revokedKeys{}
	if path == "" {
		return revoked, nil
	}
	data, err := os.ReadFile(path)
	if err != nil {
		return nil, fmt.Errorf("read the revocation list: %w", err)
	}
	blocks, err := decodePEM(path, textfile.Normalize(data)) // data itself may be DER
	if err != nil {
		return nil, err
	}
	lists := [][]byte{data}
	if len(blocks) > 0 {
		lists = nil
	}
	for _, block := range blocks {
		lists = append(lists, block.Bytes)
	}
	for _, der := range lists {
		list, err := x509.ParseRevocationList(der)
		if err != nil {
			return nil, fmt.Errorf("%s is not a certificate revocation list (%w): pass a version 2 CRL in DER or PEM format", path, err)
		}
		for _, entry := range list.RevokedCertificateEntries {
			revoked[serialKey(entry.SerialNumber)] = true
		}
	}
	return revoked, nil
}

// explainCaller explains why a peer was refused. The remedies of explain concern the cluster's CA,
// so an external identity has its own.
func (i *Identity) explainCaller(err error) error {
	_, unknownCA := errors.AsType[x509.UnknownAuthorityError](err)
	switch {
	case i.external == nil || isRemoteAlert(err):
		return explainCaller(err)
	case unknownCA:
		return &Refused{"the client certificate does not chain to a CA in " + i.caPath() + ": add its CA to that file, or have the client send its intermediate CAs", err}
	case errors.Is(err, errRevoked):
		return &Refused{"the client certificate is revoked in " + i.external.CRLFile + ": issue a new one", err}
	}
	return err
}

package certs

import (
	"crypto"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"path/filepath"

	"github.com/flotilla-kv/flotilla/internal/textfile"
)

// Request is a new node's certificate signing request. The private key never leaves the machine.
type Request struct {
	Data []byte // PKCS #10
	key  crypto.Signer
}

// NewRequest creates a key and a signing request for the given hosts.
func NewRequest(hosts []string) (*Request, error) {
	names, addresses, err := parseHosts(hosts)
	if err != nil {
		return nil, err
	}
	key, err := newKey()
	if err != nil {
		return nil, err
	}
	data, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{
		Subject: pkix.Name{CommonName: NodeName}, DNSNames: names, IPAddresses: addresses,
	}, key)
	if err != nil {
		return nil, fmt.Errorf("create a certificate request: %w", err)
	}
	return &Request{Data: data, key: key}, nil
}

// Certify signs a new node's request. It returns the certificate, and a PEM bundle of the CA
// certificates followed by the revoked keys.
func (a *CA) Certify(request []byte) (certificate, ca []byte, err error) {
	r, err := x509.ParseCertificateRequest(request)
	if err == nil {
		err = r.CheckSignature()
	}
	if err != nil {
		return nil, nil, fmt.Errorf("parse the certificate request: %w", err)
	}
	if len(r.DNSNames)+len(r.IPAddresses) == 0 {
		return nil, nil, errors.New("the certificate request lists no hosts")
	}
	of := nodeTemplate()
	of.DNSNames, of.IPAddresses = r.DNSNames, r.IPAddresses
	of.KeyUsage = x509.KeyUsageDigitalSignature
	signed, err := a.sign(of, a.cert, r.PublicKey, NodeDays)
	if err != nil {
		return nil, nil, err
	}
	ca, err = textfile.Read(filepath.Join(a.dir, caCertFile))
	if err != nil {
		return nil, nil, fmt.Errorf("read the CA certificate: %w", err)
	}
	revoked, err := readRevoked(a.dir)
	if err != nil {
		return nil, nil, err
	}
	if len(revoked) > 0 {
		ca = append(append(ca, '\n'), revoked.encode()...)
	}
	return encodeCerts(signed), ca, nil
}

// Store writes the result of Certify and the private key to the node's certificate directory.
func (r *Request) Store(dir string, certificate, ca []byte) error {
	block, _ := pem.Decode(certificate)
	if block == nil {
		return errors.New("the response contains no certificate")
	}
	cert, err := x509.ParseCertificate(block.Bytes)
	if err != nil {
		return fmt.Errorf("read the new certificate: %w", err)
	}
	if !isKeyOf(cert, r.key) {
		return errors.New("the new certificate is for a different key")
	}
	blocks, err := decodePEM("the response", ca)
	if err != nil {
		return err
	}
	ca = nil
	revoked := revokedKeys{}
	for _, block := range blocks {
		switch block.Type {
		case certBlock:
			ca = append(ca, pem.EncodeToMemory(block)...)
		case publicKeyBlock:
			revoked[string(block.Bytes)] = true
		}
	}
	if err := addRevoked(dir, revoked); err != nil {
		return err
	}
	if err := writeFile(filepath.Join(dir, caCertFile), ca, 0o644); err != nil {
		return err
	}
	if err := writeKey(filepath.Join(dir, nodeFile+keySuffix), r.key); err != nil {
		return err
	}
	return writeFile(filepath.Join(dir, nodeFile+certSuffix), certificate, 0o644)
}

// HasNode reports whether a directory contains a node certificate.
func HasNode(dir string) bool { return exists(filepath.Join(dir, nodeFile+certSuffix)) }

package certs

import (
	"bytes"
	"crypto"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/internal/textfile"
)

// Types of PEM blocks.
const certBlock, publicKeyBlock = "CERTIFICATE", "PUBLIC KEY"

// Kind is the role of a certificate.
type Kind string

// The kinds of certificates.
const (
	KindCA     Kind = "authority"
	KindNode   Kind = "node"
	KindClient Kind = "client"
)

// Info describes a certificate in a directory.
type Info struct {
	Path string
	Kind Kind
	Cert *x509.Certificate
	// Revoked reports whether the certificate's key is listed in the directory's revoked.pem.
	Revoked bool
}

// Names returns a node certificate's hosts, or the common name of any other certificate.
func (i Info) Names() []string {
	if i.Kind != KindNode {
		return []string{i.Cert.Subject.CommonName}
	}
	return hostsOf(i.Cert)
}

func hostsOf(cert *x509.Certificate) []string {
	names := append([]string{}, cert.DNSNames...)
	for _, ip := range cert.IPAddresses {
		names = append(names, ip.String())
	}
	return names
}

// List returns the certificates in a directory, sorted by file name.
func List(dir string) (list []Info, err error) {
	entries, err := os.ReadDir(dir)
	if errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("directory %q does not exist: create it with \"flotilla cert create-ca\"", dir)
	} else if err != nil {
		return nil, fmt.Errorf("read the certificate directory: %w", err)
	}
	revoked, err := readRevoked(dir)
	if err != nil {
		return nil, err
	}
	for _, e := range entries {
		name := e.Name()
		path, kind := filepath.Join(dir, name), KindClient
		switch {
		case name == caCertFile:
			kind = KindCA
		case name == nodeFile+certSuffix:
			kind = KindNode
		case !isLeafFile(name):
			continue
		}
		certs, err := readCerts(path)
		if err != nil {
			return nil, err
		}
		if kind != KindCA {
			certs = certs[:1] // the rest are intermediate CAs
		}
		for _, cert := range certs {
			list = append(list, Info{
				Path: path, Kind: kind, Cert: cert, Revoked: revoked.has(cert),
			})
		}
	}
	return list, nil
}

// decodePEM returns the PEM blocks of a file, or an error if any is damaged. pem.Decode silently
// skips damaged blocks, which would drop a CA or a revocation from a partially written file.
func decodePEM(path string, data []byte) (blocks []*pem.Block, err error) {
	for block, rest := pem.Decode(data); block != nil; block, rest = pem.Decode(rest) {
		blocks = append(blocks, block)
	}
	const begin = "-----BEGIN "
	begun := bytes.Count(data, []byte("\n"+begin)) + bytes.Count(data, []byte("-----"+begin))
	if bytes.HasPrefix(data, []byte(begin)) {
		begun++
	}
	if begun > len(blocks) {
		return nil, fmt.Errorf("%s has a truncated or damaged PEM block: copy the file again, and end each block with a newline", path)
	}
	return blocks, nil
}

func readPEM(path string) ([]*pem.Block, error) {
	data, err := textfile.Read(path)
	if err != nil {
		return nil, fmt.Errorf("read a certificate: %w", err)
	}
	return decodePEM(path, data)
}

func readCerts(path string) (all []*x509.Certificate, err error) {
	blocks, err := readPEM(path)
	if err != nil {
		return nil, err
	}
	for _, block := range blocks {
		if block.Type != certBlock {
			continue
		}
		cert, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", path, err)
		}
		all = append(all, cert)
	}
	if len(all) == 0 {
		return nil, fmt.Errorf("%s has no certificate in PEM format", path)
	}
	return all, nil
}

// parseKey parses the first private key in a PEM file, in PKCS #8, SEC 1 or PKCS #1 format.
func parseKey(data []byte) (crypto.Signer, error) {
	for rest := data; ; {
		var block *pem.Block
		if block, rest = pem.Decode(rest); block == nil {
			return nil, errors.New("no private key in PEM format found")
		}
		if !strings.HasSuffix(block.Type, "PRIVATE KEY") {
			continue
		}
		if strings.HasPrefix(block.Type, "ENCRYPTED") || block.Headers["DEK-Info"] != "" {
			return nil, errors.New("the private key is encrypted: remove its passphrase with openssl pkey")
		}
		if key, err := x509.ParsePKCS8PrivateKey(block.Bytes); err == nil {
			if signer, ok := key.(crypto.Signer); ok {
				return signer, nil
			}
		}
		if key, err := x509.ParseECPrivateKey(block.Bytes); err == nil {
			return key, nil
		}
		if key, err := x509.ParsePKCS1PrivateKey(block.Bytes); err == nil {
			return key, nil
		}
		return nil, errors.New("the private key cannot be parsed")
	}
}

// isKeyOf reports whether key is the certificate's private key.
func isKeyOf(cert *x509.Certificate, key crypto.Signer) bool {
	public, ok := cert.PublicKey.(interface{ Equal(crypto.PublicKey) bool })
	return ok && public.Equal(key.Public())
}

// formatTime formats t in the local time zone, for messages.
func formatTime(t time.Time) string { return t.Local().Format("2006-01-02 15:04 MST") }

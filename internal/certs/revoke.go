package certs

import (
	"bytes"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/flotilla-kv/flotilla/internal/textfile"
)

var errRevoked = errors.New("the certificate was revoked")

// revokedKeys holds the DER-encoded public keys in revoked.pem. Keys are revoked rather than serial
// numbers, as in a CRL, because it is the key that gets compromised, and renewal assigns it a new
// serial number. The file is not signed, since anyone who can write it can also write ca.crt.
//
// For an External identity, it holds the serial numbers of a CRL instead (see serialKey).
type revokedKeys map[string]bool

func (r revokedKeys) has(cert *x509.Certificate) bool {
	return len(r) > 0 &&
		(r[string(cert.RawSubjectPublicKeyInfo)] || r[serialKey(cert.SerialNumber)])
}

// filter returns the chains that contain no revoked key, or errRevoked if there are none.
func (r revokedKeys) filter(chains [][]*x509.Certificate) ([][]*x509.Certificate, error) {
	chains = slices.DeleteFunc(slices.Clone(chains), func(chain []*x509.Certificate) bool {
		return slices.ContainsFunc(chain, r.has)
	})
	if len(chains) == 0 {
		return nil, errRevoked
	}
	return chains, nil
}

func (r revokedKeys) encode() (data []byte) {
	for _, key := range slices.Sorted(maps.Keys(r)) {
		block := pem.Block{Type: publicKeyBlock, Bytes: []byte(key)}
		data = append(data, pem.EncodeToMemory(&block)...)
	}
	return data
}

// readRevoked reads revoked.pem in dir. Unrecognized content is an error, because ignoring it could
// leave a leaked key valid.
func readRevoked(dir string) (revokedKeys, error) {
	path, revoked := filepath.Join(dir, revokedFile), revokedKeys{}
	data, err := textfile.Read(path)
	if errors.Is(err, os.ErrNotExist) {
		return revoked, nil
	} else if err != nil {
		return nil, fmt.Errorf("read the revoked keys: %w", err)
	}
	blocks, err := decodePEM(path, data)
	if err != nil {
		return nil, err
	}
	if len(blocks) == 0 && len(bytes.TrimSpace(data)) > 0 ||
		slices.ContainsFunc(blocks, func(b *pem.Block) bool { return b.Type != publicKeyBlock }) {
		return nil, fmt.Errorf("%s must contain only public keys in PEM format: write it with \"flotilla cert revoke\"", path)
	}
	for _, block := range blocks {
		revoked[string(block.Bytes)] = true
	}
	return revoked, nil
}

// addRevoked adds keys to the revoked.pem of a directory.
func addRevoked(dir string, keys revokedKeys) error {
	if len(keys) == 0 {
		return nil
	}
	all, err := readRevoked(dir)
	if err != nil {
		return err
	}
	maps.Copy(all, keys)
	return writeFile(filepath.Join(dir, revokedFile), all.encode(), 0o644)
}

// Revoke atomically adds the keys of the certificates in files to revoked.pem in dir, and returns
// the path of that file. It rejects CA certificates.
func Revoke(dir string, files []string) (string, error) {
	if !exists(filepath.Join(dir, caCertFile)) {
		return "", fmt.Errorf("%q has no %s: pass the cluster's certificate directory with --certs",
			dir, caCertFile)
	}
	cas, err := readCerts(filepath.Join(dir, caCertFile))
	if err != nil {
		return "", err
	}
	var targets [][]*x509.Certificate
	for _, file := range files {
		chain, err := readCerts(file)
		if err != nil {
			return "", err
		}
		targets = append(targets, chain)
	}
	chains, keys := append(leafChains(dir), targets...), revokedKeys{}
	for n, chain := range targets {
		// A certificate that is installed as a leaf can be revoked regardless of its extensions,
		// because crypto/tls ignores a leaf's key usage.
		cert, installed := chain[0], isLeafFile(filepath.Base(files[n]))
		if isIssuer(cert, cas, chains) || cert.IsCA && !installed && !usableAsLeaf(cert) {
			return "", fmt.Errorf("%s is a CA certificate, and revoking it would lock out everything that it signed: rotate the CA as docs/operate/security.md describes", files[n])
		}
		keys[string(cert.RawSubjectPublicKeyInfo)] = true
	}
	return filepath.Join(dir, revokedFile), addRevoked(dir, keys)
}

// RevokedKeys returns the DER-encoded public keys that a node refuses.
func (i *Identity) RevokedKeys() (keys [][]byte) {
	for key := range i.state().revoked {
		keys = append(keys, []byte(key))
	}
	return keys
}

// OwnKeys returns the DER-encoded public keys of a node and of its CAs.
func (i *Identity) OwnKeys() (keys [][]byte) {
	now := i.state()
	for _, own := range slices.Concat(now.chain, now.cas) {
		keys = append(keys, own.RawSubjectPublicKeyInfo)
	}
	return keys
}

// RevokeKeys adds DER-encoded public keys to a node's revoked.pem, with immediate effect. It leaves
// out, and reports, those of the node itself and of its CAs, without which it could not serve.
func (i *Identity) RevokeKeys(keys [][]byte) (err error) {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.refresh()
	missing := revokedKeys{}
	for _, key := range keys {
		if !i.now.revoked[string(key)] {
			missing[string(key)] = true
		}
	}
	for _, own := range slices.Concat(i.now.chain, i.now.cas) {
		if missing.has(own) {
			delete(missing, string(own.RawSubjectPublicKeyInfo))
			err = errors.New("its own certificate depends on a revoked key: issue a new one with \"flotilla cert node\"")
		}
	}
	defer i.refresh()
	return errors.Join(err, addRevoked(i.dir, missing))
}

func isLeafFile(name string) bool {
	return name == nodeFile+certSuffix ||
		strings.HasPrefix(name, clientPrefix) && strings.HasSuffix(name, certSuffix)
}

// leafChains returns the chains of the node and client certificates in dir. It skips unreadable
// files, which must not block a revocation.
func leafChains(dir string) (chains [][]*x509.Certificate) {
	entries, _ := os.ReadDir(dir)
	for _, e := range entries {
		if !isLeafFile(e.Name()) {
			continue
		}
		if chain, err := readCerts(filepath.Join(dir, e.Name())); err == nil {
			chains = append(chains, chain)
		}
	}
	return chains
}

// isIssuer reports whether cert has the key of a trusted CA, or has signed a trusted CA or a
// certificate in one of the chains. Checking IsCA is not enough, because OpenSSL also sets it on
// leaf certificates.
func isIssuer(cert *x509.Certificate, cas []*x509.Certificate, chains [][]*x509.Certificate) bool {
	sameKey := func(c *x509.Certificate) bool {
		return bytes.Equal(c.RawSubjectPublicKeyInfo, cert.RawSubjectPublicKeyInfo)
	}
	signed := func(c *x509.Certificate) bool {
		return !sameKey(c) &&
			cert.CheckSignature(c.SignatureAlgorithm, c.RawTBSCertificate, c.Signature) == nil
	}
	return slices.ContainsFunc(cas, sameKey) || slices.ContainsFunc(cas, signed) ||
		slices.ContainsFunc(slices.Concat(chains...), signed)
}

// usableAsLeaf reports whether cert can authenticate a named user or a node. Both act as TLS
// clients.
func usableAsLeaf(cert *x509.Certificate) bool {
	forClients := !hasUsages(cert) ||
		slices.Contains(cert.ExtKeyUsage, x509.ExtKeyUsageClientAuth) ||
		slices.Contains(cert.ExtKeyUsage, x509.ExtKeyUsageAny)
	return forClients && cert.Subject.CommonName != "" &&
		(cert.KeyUsage == 0 || cert.KeyUsage&x509.KeyUsageDigitalSignature != 0)
}

package certs

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/textfile"
)

// state is a consistent snapshot of the loaded files. It is immutable once published.
type state struct {
	cas     []*x509.Certificate // ca.crt
	roots   *x509.CertPool      // cas as a pool
	revoked revokedKeys
	// nodeName is the name that nodes have without being listed in nodeNames. It is empty for an
	// external certificate, whose peers are never nodes.
	nodeName  string
	nodeNames nodeNames
	trust     uint64 // incremented whenever one of the fields above changes
	keyPair
	// served is pair with the CA certificates appended, because clients with a token know only the
	// CA's hash
	served tls.Certificate
	// the certificate that expires first in the chain from the leaf to its CA
	expiring *x509.Certificate
}

// keyPair is the process's own certificate and key.
type keyPair struct {
	pair  tls.Certificate
	chain []*x509.Certificate // the certificates in pair: the leaf, then intermediate CAs
}

func (i *Identity) newState(
	cas []*x509.Certificate, own keyPair, revoked revokedKeys, names nodeNames,
) *state {
	s := &state{
		cas: cas, roots: poolOf(cas), revoked: revoked, nodeNames: names, keyPair: own,
		served: own.pair,
	}
	switch {
	case i.external != nil:
		s.expiring = firstToExpireIn(own.chain, time.Now())
		return s
	case i.file == nodeFile:
		s.nodeName = nameOf(own.pair.Leaf)
	case names == nil:
		s.nodeName = NodeName
	}
	s.served.Certificate = slices.Clone(own.pair.Certificate)
	for _, cert := range cas {
		s.served.Certificate = append(s.served.Certificate, cert.Raw)
	}
	s.expiring = own.pair.Leaf
	if chains, err := s.verify(own.chain, x509.ExtKeyUsageAny, time.Now()); err == nil {
		s.expiring = firstToExpire(chains)
	}
	return s
}

func poolOf(all []*x509.Certificate) *x509.CertPool {
	pool := x509.NewCertPool()
	for _, cert := range all {
		pool.AddCert(cert)
	}
	return pool
}

// stamps holds the modification time and size of an identity's files, to detect changes.
type stamps [5]struct{ modified, size int64 }

// paths lists the files of an identity. An empty path stands for a file that it does not use.
type paths struct{ cas, cert, key, revoked, nodes string }

func (i *Identity) paths() paths {
	if e := i.external; e != nil {
		return paths{cas: e.TrustedCAFile, cert: e.CertFile, key: e.KeyFile, revoked: e.CRLFile}
	}
	in := func(name string) string { return filepath.Join(i.dir, name) }
	return paths{
		cas: in(caCertFile), cert: in(i.file + certSuffix), key: in(i.file + keySuffix),
		revoked: in(revokedFile), nodes: in(nodesFile),
	}
}

func (i *Identity) caPath() string   { return i.paths().cas }
func (i *Identity) certPath() string { return i.paths().cert }
func (i *Identity) keyPath() string  { return i.paths().key }

func (i *Identity) stamps() (all stamps) {
	p := i.paths()
	for n, path := range []string{p.cas, p.cert, p.key, p.revoked, p.nodes} {
		if info, err := os.Stat(path); err == nil {
			all[n].modified, all[n].size = info.ModTime().UnixNano(), info.Size()
		}
	}
	return all
}

func (i *Identity) present(paths ...string) error {
	for _, path := range paths {
		switch _, err := os.Stat(path); {
		case !errors.Is(err, os.ErrNotExist):
		case i.external != nil:
			return fmt.Errorf("%s is missing: check the path", path)
		default:
			return fmt.Errorf("%s is missing: see \"flotilla cert --help\" for how to create certificates", path)
		}
	}
	return nil
}

func (i *Identity) readCAs() ([]*x509.Certificate, error) {
	if i.caPath() == "" {
		return nil, nil
	}
	if err := i.present(i.caPath()); err != nil {
		return nil, err
	}
	return readCerts(i.caPath())
}

func (i *Identity) readRevoked() (revokedKeys, error) {
	if i.external != nil {
		return readCRL(i.external.CRLFile)
	}
	return readRevoked(i.dir)
}

func (i *Identity) readNodeNames() (nodeNames, error) {
	if i.external != nil {
		return nil, nil
	}
	return readNodeNames(i.dir)
}

func (i *Identity) readPair() (own keyPair, err error) {
	if err := i.present(i.certPath(), i.keyPath()); err != nil {
		return own, err
	}
	if own.chain, err = readCerts(i.certPath()); err != nil {
		return own, err
	}
	data, err := textfile.Read(i.keyPath())
	if err != nil {
		return own, fmt.Errorf("read a key: %w", err)
	}
	key, err := parseKey(data)
	if err != nil {
		return own, fmt.Errorf("%s: %w", i.keyPath(), err)
	}
	leaf := own.chain[0]
	switch name := leaf.Subject.CommonName; {
	case slices.ContainsFunc(own.chain[1:], func(c *x509.Certificate) bool {
		return isKeyOf(c, key) && !isKeyOf(leaf, key)
	}):
		return own, fmt.Errorf("%s is in the wrong order: put the certificate for %s first, then the intermediate CAs",
			i.certPath(), i.keyPath())
	case !isKeyOf(leaf, key):
		return own, fmt.Errorf("%s does not match the key in %s: copy both files from the directory where they were issued",
			i.certPath(), i.keyPath())
	case i.external == nil && i.file != nodeFile && name == NodeName:
		return own, fmt.Errorf("%s has the common name %q, which is reserved for nodes: issue it with the user's name",
			i.certPath(), name)
	}
	own.pair = tls.Certificate{PrivateKey: key, Leaf: leaf}
	for _, cert := range own.chain {
		own.pair.Certificate = append(own.pair.Certificate, cert.Raw)
	}
	return own, nil
}

// load reads the files for the first time.
func (i *Identity) load() error {
	i.checked, i.loaded = time.Now(), i.stamps()
	cas, casErr := i.readCAs()
	own, ownErr := i.readPair()
	revoked, revokedErr := i.readRevoked()
	names, namesErr := i.readNodeNames()
	if err := cmp.Or(casErr, ownErr, revokedErr, namesErr); err != nil {
		return err
	}
	i.now = i.newState(cas, own, revoked, names)
	if i.serves {
		return i.validate(i.now, time.Now())
	}
	return nil
}

// state returns the current state, reloading the files first if they have changed.
func (i *Identity) state() *state {
	i.mu.Lock()
	defer i.mu.Unlock()
	if time.Since(i.checked) >= reloadInterval {
		i.refresh()
	}
	return i.now
}

// refresh reloads the files if they changed. It also retries a failed reload: a file may have
// become readable, or a certificate valid, without a new modification time. i.mu is held.
func (i *Identity) refresh() {
	i.checked = time.Now()
	if now := i.stamps(); now != i.loaded || i.reloadErr != nil {
		i.loaded = now
		before := i.now
		i.now, i.reloadErr = i.reload()
		if i.now.trustsAs(before) {
			i.now.trust = before.trust
		} else {
			i.now.trust = before.trust + 1
		}
	}
}

func (s *state) trustsAs(other *state) bool {
	return slices.EqualFunc(s.cas, other.cas, (*x509.Certificate).Equal) &&
		maps.Equal(s.revoked, other.revoked) &&
		s.nodeName == other.nodeName && slices.Equal(s.nodeNames, other.nodeNames)
}

// reload returns a state built from the usable files, and an error if any are unusable. An invalid
// certificate does not prevent ca.crt from being reloaded, and revocations take effect regardless
// of errors in the other files.
func (i *Identity) reload() (*state, error) {
	old, now := i.now, time.Now()
	revoked, revokedErr := i.readRevoked()
	if revokedErr != nil {
		revoked = old.revoked
	}
	names, namesErr := i.readNodeNames()
	if namesErr != nil {
		names = old.nodeNames
	}
	cas, casErr := i.readCAs()
	if casErr != nil {
		cas = old.cas
	}
	own, err := i.readPair()
	if err == nil {
		next := i.newState(cas, own, revoked, names)
		if err = cmp.Or(i.validate(next, now), i.checkRename(old, next)); err == nil {
			return next, cmp.Or(casErr, revokedErr, namesErr)
		}
	}
	if next := i.newState(cas, old.keyPair, revoked, names); i.validate(next, now) == nil {
		return next, err
	}
	kept := *old
	kept.revoked, kept.nodeNames = revoked, names
	return &kept, err
}

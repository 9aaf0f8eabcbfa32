package certs

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rsa"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
)

const (
	// renewWithin is how long before a certificate expires its node begins to warn.
	renewWithin = 30 * 24 * time.Hour
	// minRSABits is the minimum key size that crypto/rsa accepts for signing.
	minRSABits = 1024
)

// verify returns the chains from shown[0] to a trusted CA that contain no revoked key.
func (s *state) verify(
	shown []*x509.Certificate, usage x509.ExtKeyUsage, at time.Time,
) ([][]*x509.Certificate, error) {
	chains, err := shown[0].Verify(x509.VerifyOptions{
		Roots: s.roots, Intermediates: poolOf(shown[1:]), CurrentTime: at,
		KeyUsages: []x509.ExtKeyUsage{usage},
	})
	if err != nil {
		return nil, err
	}
	return s.revoked.filter(chains)
}

func expiresSoon(c *x509.Certificate, now time.Time) bool {
	return c.NotAfter.Sub(now) < renewWithin
}

func byExpiry(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) }

// firstToExpire picks the chain that stays valid longest, and returns the certificate in it that
// expires first.
func firstToExpire(chains [][]*x509.Certificate) *x509.Certificate {
	first := make([]*x509.Certificate, len(chains))
	for n, chain := range chains {
		first[n] = slices.MinFunc(chain, byExpiry)
	}
	return slices.MaxFunc(first, byExpiry)
}

// validate returns an error, including the remedy, if peers would reject the certificate in s. For
// a client it checks only the validity period (see loadClient). REQUIRES: i.mu is held, or i is not
// shared yet.
func (i *Identity) validate(s *state, now time.Time) error {
	leaf := s.pair.Leaf
	if err := i.inDate(s, leaf, now); err != nil || !i.serves {
		return err
	}
	if !signsInTLS(leaf) {
		return fmt.Errorf("%s has a key that TLS 1.3 cannot use: issue it for an ECDSA P-256, Ed25519 or 2048-bit RSA key",
			i.certPath())
	}
	if i.external != nil {
		return i.validateExternal(s, now)
	}
	if _, err := s.verify(s.chain, x509.ExtKeyUsageAny, now); err != nil {
		return i.explainChain(s, err, now)
	}
	for _, need := range []struct {
		usage x509.ExtKeyUsage
		name  string
	}{{x509.ExtKeyUsageServerAuth, "serverAuth"}, {x509.ExtKeyUsageClientAuth, "clientAuth"}} {
		if _, err := s.verify(s.chain, need.usage, now); err != nil {
			return fmt.Errorf("%s, or a CA that signed it, lacks the extended key usage %s: nodes are both servers and clients of one another, so issue it with extendedKeyUsage=serverAuth,clientAuth",
				i.certPath(), need.name)
		}
	}
	if !isServerChain(s.chain[:1]) {
		return fmt.Errorf("%s has the common name %q and no extended key usage, so other nodes would treat it as a user's: issue it with extendedKeyUsage=serverAuth,clientAuth",
			i.certPath(), leaf.Subject.CommonName)
	}
	for _, host := range i.hosts {
		if err := i.covers(leaf, host); err != nil {
			return err
		}
	}
	return nil
}

func signsInTLS(cert *x509.Certificate) bool {
	switch key := cert.PublicKey.(type) {
	case *ecdsa.PublicKey:
		return key.Curve != elliptic.P224()
	case *rsa.PublicKey:
		return key.N.BitLen() >= minRSABits
	case ed25519.PublicKey:
		return true
	}
	return false
}

func (i *Identity) covers(leaf *x509.Certificate, host string) error {
	if leaf.VerifyHostname(host) == nil {
		return nil
	}
	names := "no host (it has no subject alternative names)"
	if hosts := hostsOf(leaf); len(hosts) > 0 {
		names = strings.Join(hosts, ", ")
	}
	return fmt.Errorf("%s is for %s, but this node is reached at %s: issue a new certificate with \"flotilla cert node %s --out DIR\", listing its other names too",
		i.certPath(), names, host, host)
}

// describe returns a description of a certificate in s, and how to renew it.
func (i *Identity) describe(s *state, cert *x509.Certificate) (name, remedy string) {
	const fromIssuer = "replace it with a renewed one from its issuer"
	switch {
	case cert.Equal(s.pair.Leaf):
		name = "the certificate " + i.certPath()
		remedy = "renew it with \"flotilla cert renew\" on the machine that has ca.key, and replace the file"
	case slices.ContainsFunc(s.cas, cert.Equal):
		name = fmt.Sprintf("the CA certificate %q in %s", cert.Subject, i.caPath())
		remedy = "renew it with \"flotilla cert renew\" on the machine that has ca.key, and copy ca.crt to all nodes and users"
	default:
		name = fmt.Sprintf("the intermediate CA certificate %q in %s", cert.Subject, i.certPath())
		remedy = fromIssuer
	}
	if i.external != nil {
		remedy = fromIssuer
	}
	return name, remedy
}

func (i *Identity) inDate(s *state, cert *x509.Certificate, now time.Time) error {
	switch name, remedy := i.describe(s, cert); {
	case now.After(cert.NotAfter):
		return fmt.Errorf("%s expired on %s: %s", name, formatTime(cert.NotAfter), remedy)
	case now.Before(cert.NotBefore):
		return fmt.Errorf("%s is not valid until %s: check the clocks of this machine and of the one that issued it",
			name, formatTime(cert.NotBefore))
	}
	return nil
}

// explainChain returns an error that explains why the certificate in s fails verification. Package
// x509 reports most CA problems as "unknown authority", so explainChain walks the chain to find the
// faulty certificate.
func (i *Identity) explainChain(s *state, cause error, now time.Time) error {
	if errors.Is(cause, errRevoked) {
		return fmt.Errorf("%s was revoked (its key, or that of its CA, is in %s): issue a new one with \"flotilla cert node\"",
			i.certPath(), i.paths().revoked)
	}
	known := slices.Concat(s.cas, s.chain[1:])
	cert := s.pair.Leaf
	for range len(known) + 1 {
		if slices.ContainsFunc(s.cas, cert.Equal) {
			break
		}
		issuers := slices.DeleteFunc(slices.Clone(known), func(by *x509.Certificate) bool {
			err := by.CheckSignature(cert.SignatureAlgorithm, cert.RawTBSCertificate,
				cert.Signature)
			return err != nil || by.Equal(cert) || !bytes.Equal(by.RawSubject, cert.RawIssuer)
		})
		if len(issuers) == 0 {
			return fmt.Errorf("%s does not chain to a CA in %s, because the certificate of its issuer %q is missing (a certificate with that name may have a different key): add that CA to ca.crt, or append it to %s if it is an intermediate CA",
				i.certPath(), i.caPath(), cert.Issuer, i.file+certSuffix)
		}
		by := slices.MaxFunc(issuers, byExpiry)
		if err := i.inDate(s, by, now); err != nil {
			return err
		}
		if _, ok := errors.AsType[x509.ConstraintViolationError](cert.CheckSignatureFrom(by)); ok {
			name, _ := i.describe(s, by)
			return fmt.Errorf("%s may not sign certificates: issue it with basicConstraints=CA:TRUE and keyUsage=keyCertSign", name)
		}
		cert = by
	}
	return fmt.Errorf("%s does not verify against %s (%w): issue a new one, for example with \"flotilla cert node\"",
		i.certPath(), i.caPath(), cause)
}

// Condition describes problems with a node's certificates. Each field names the file and the
// remedy, and is empty if there is nothing to report.
type Condition struct {
	Invalid  string // why peers reject the current certificate
	Expiring string // which certificate expires soon
	Usage    string // why some clients reject the certificate, although nodes accept it
	Reload   string // why changed files could not be loaded
}

// Condition checks the certificates as of the given time.
func (i *Identity) Condition(now time.Time) (c Condition) {
	i.mu.Lock()
	defer i.mu.Unlock()
	s := i.now
	if err := i.validate(s, now); err != nil {
		c.Invalid = err.Error()
	} else if cert := s.nextToExpire(now); expiresSoon(cert, now) {
		name, remedy := i.describe(s, cert)
		c.Expiring = fmt.Sprintf("%s expires on %s: %s", name, formatTime(cert.NotAfter), remedy)
	}
	if i.reloadErr != nil && i.reloadErr.Error() != c.Invalid {
		c.Reload = i.reloadErr.Error()
	}
	// Go ignores this key usage, so a cluster works without it. OpenSSL and Java require it, as RFC
	// 8446 specifies.
	if usage := s.pair.Leaf.KeyUsage; usage != 0 && usage&x509.KeyUsageDigitalSignature == 0 {
		c.Usage = i.certPath() + " lacks the key usage digitalSignature, so some TLS clients refuse the certificate: issue it with keyUsage=digitalSignature"
	}
	return c
}

// nextToExpire returns the certificate that expires next, among the identity's chain and the other
// CAs in ca.crt, since users depend on those. It ignores a CA that has already expired, or whose
// renewed certificate is also in the file.
func (s *state) nextToExpire(now time.Time) *x509.Certificate {
	next := s.expiring
	for _, ca := range s.cas {
		renewed := slices.ContainsFunc(s.cas, func(other *x509.Certificate) bool {
			return sameCA(ca, other) && other.NotAfter.After(ca.NotAfter)
		})
		if !renewed && ca.NotAfter.After(now) && ca.NotAfter.Before(next.NotAfter) {
			next = ca
		}
	}
	return next
}

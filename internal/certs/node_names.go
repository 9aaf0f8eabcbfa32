package certs

import (
	"cmp"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/flotilla-kv/flotilla/internal/textfile"
)

// A node has full access, and one CA may sign the certificates of both nodes and users. A
// certificate is therefore a node's only if both of these hold:
//
//   - Its name is the verifier's own node name, or is listed in the verifier's nodes.txt. Key
//     usages alone are not enough, because many CAs give every certificate serverAuth and
//     clientAuth.
//   - It is a server certificate. The name alone is not enough, because a CA may issue client
//     certificates for any name.

// nodeNames holds the names of node certificates, and patterns in the syntax of path.Match.
type nodeNames []string

// nameComment matches a comment in nodes.txt. A name may contain #, as in "db #1".
var nameComment = regexp.MustCompile(`^#.*|\s#\s.*`)

// readNodeNames reads nodes.txt in dir. It returns nil if the file does not exist.
func readNodeNames(dir string) (names nodeNames, err error) {
	file := filepath.Join(dir, nodesFile)
	data, err := textfile.Read(file)
	if errors.Is(err, os.ErrNotExist) {
		return nil, nil
	} else if err != nil {
		return nil, fmt.Errorf("read the node names: %w", err)
	}
	for line := range strings.Lines(string(data)) {
		if line = strings.TrimSpace(nameComment.ReplaceAllString(line, "")); line == "" {
			continue
		}
		if _, err := path.Match(line, ""); err != nil {
			return nil, fmt.Errorf("%s has the invalid pattern %q: write one name per line, with * for any characters", file, line)
		}
		names = append(names, line)
	}
	if len(names) == 0 { // for example while it is being rewritten
		return nil, fmt.Errorf("%s lists no names: write one name per line, or remove the file", file)
	}
	return names, nil
}

func (n nodeNames) match(name string) bool {
	return slices.ContainsFunc(n, func(pattern string) bool {
		ok, _ := path.Match(pattern, name)
		return ok
	})
}

// nameOf returns a certificate's common name or, if it has none, its first host.
func nameOf(cert *x509.Certificate) string {
	if hosts := hostsOf(cert); cert.Subject.CommonName == "" && len(hosts) > 0 {
		return hosts[0]
	}
	return cert.Subject.CommonName
}

// isNodeName reports whether certificates with this name may be nodes'.
func (s *state) isNodeName(name string) bool {
	return name != "" && (name == s.nodeName || s.nodeNames.match(name))
}

// isNode reports whether the verified chains of a peer are those of a node.
func (s *state) isNode(chains [][]*x509.Certificate) bool {
	return len(chains) > 0 && s.isNodeName(nameOf(chains[0][0])) &&
		slices.ContainsFunc(chains, isServerChain)
}

// isServerChain reports whether a chain is meant for a server. X.509 allows every use of a
// certificate without extended key usages, and client certificates often have none, so such a leaf
// counts only if it has the reserved name.
func isServerChain(chain []*x509.Certificate) bool {
	if leaf := chain[0]; !hasUsages(leaf) && leaf.Subject.CommonName != NodeName {
		return false
	}
	return !slices.ContainsFunc(chain, func(c *x509.Certificate) bool { return !allowsServer(c) })
}

func hasUsages(cert *x509.Certificate) bool {
	return len(cert.ExtKeyUsage)+len(cert.UnknownExtKeyUsage) > 0
}

func allowsServer(cert *x509.Certificate) bool {
	return !hasUsages(cert) || slices.Contains(cert.ExtKeyUsage, x509.ExtKeyUsageServerAuth) ||
		slices.Contains(cert.ExtKeyUsage, x509.ExtKeyUsageAny)
}

// peerName returns Peer.Name for the verified chains of a peer.
func (s *state) peerName(chains [][]*x509.Certificate) string {
	switch {
	case len(chains) == 0:
		return ""
	case s.isNode(chains):
		return NodeName
	}
	return userName(chains[0][0])
}

// userName returns the user that a client certificate identifies.
func userName(cert *x509.Certificate) string {
	if cert.Subject.CommonName == NodeName {
		return Unnamed
	}
	return cmp.Or(cert.Subject.CommonName, Unnamed)
}

// checkServer returns an error unless a server's certificate is a node's. crypto/tls has checked
// the rest of the chain.
func (s *state) checkServer(leaf *x509.Certificate) error {
	switch name := nameOf(leaf); {
	case !isServerChain([]*x509.Certificate{leaf}):
		return fmt.Errorf("%w: it presented the certificate of user %q", errNotANode, name)
	case !s.isNodeName(name):
		return fmt.Errorf("%w: it presented a certificate for %q; if that is a node's, add the name to %s in this process's certificate directory", errNotANode, name, nodesFile)
	}
	return nil
}

// checkRename refuses a new certificate with which a running node would stop recognizing the nodes
// that share its previous name.
func (i *Identity) checkRename(old, next *state) error {
	if !i.serves || old.nodeName == "" || next.isNodeName(old.nodeName) {
		return nil
	}
	return fmt.Errorf("%s has the name %q instead of %q: first list both names in %s on every node",
		i.certPath(), next.nodeName, old.nodeName, nodesFile)
}

// copyNodeNames copies nodes.txt, unless the target directory has its own.
func copyNodeNames(from, to string) error {
	names, err := readNodeNames(from)
	if err != nil || names == nil || exists(filepath.Join(to, nodesFile)) {
		return err
	}
	return writeFile(filepath.Join(to, nodesFile), []byte(strings.Join(names, "\n")+"\n"), 0o644)
}

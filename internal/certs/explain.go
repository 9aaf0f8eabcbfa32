package certs

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"time"
)

var (
	// ErrNoTLS rejects calls on plaintext connections.
	ErrNoTLS = errors.New("this port requires TLS: pass --certs DIR with a certificate of this cluster")
	// ErrUnauthenticated rejects calls that have neither a certificate nor a token.
	ErrUnauthenticated = errors.New("not authenticated: pass --certs DIR with a certificate of this cluster, or set FLOTILLA_TOKEN")
	errNotANode        = errors.New("the server is not a node")
)

// Refused is a certificate error that names the faulty certificate and the remedy.
type Refused struct {
	text  string
	cause error
}

// Error returns the one-line explanation.
func (r *Refused) Error() string { return r.text }

// Unwrap returns the underlying TLS or x509 error.
func (r *Refused) Unwrap() error { return r.cause }

// explain converts a connection error to a Refused error where possible. asked is the dialed
// address, or empty if the error concerns a client's certificate or this process's own.
func explain(err error, asked string) error {
	whose := "the client certificate"
	if asked != "" {
		whose = "the certificate of " + asked
	}
	if text := describeError(err, whose, asked); text != "" {
		return &Refused{text, err}
	}
	return err
}

// explainCaller is like explain, for errors on incoming connections.
func explainCaller(err error) error {
	if isRemoteAlert(err) {
		return &Refused{fmt.Sprintf("the client rejected this node's certificate (%v): it dialed a host that the certificate does not list, or it trusts a different CA",
			err), err}
	}
	return explain(err, "")
}

func isRemoteAlert(err error) bool {
	remote, ok := errors.AsType[*net.OpError](err)
	return ok && remote.Op == "remote error"
}

func describeError(err error, whose, asked string) string {
	if _, ok := errors.AsType[tls.RecordHeaderError](err); ok && asked != "" {
		return asked + " does not speak TLS: omit --certs and FLOTILLA_TOKEN if its cluster has no certificates"
	}
	if errors.Is(err, io.EOF) && asked != "" {
		return asked + " closed the connection: it may not speak TLS"
	}
	if errors.Is(err, errRevoked) {
		return whose + " was revoked: its key is in " + revokedFile + "; issue a certificate with a new key"
	}
	if _, ok := errors.AsType[x509.UnknownAuthorityError](err); ok {
		return fmt.Sprintf("%s was signed by another CA than the ones in %s: copy that file from the directory where the certificate was issued",
			whose, caCertFile)
	}
	if e, ok := errors.AsType[x509.HostnameError](err); ok && len(hostsOf(e.Certificate)) == 0 {
		return fmt.Sprintf("%s is for %q and lists no hosts: issue a node certificate with \"flotilla cert node\"",
			whose, e.Certificate.Subject.CommonName)
	} else if ok {
		return fmt.Sprintf("%s is for %s, not for %s: use one of those names, or issue a new certificate with \"flotilla cert node %s --out DIR\", and list the names that it must keep too", whose, strings.Join(hostsOf(e.Certificate), ", "), e.Host, e.Host)
	}
	if e, ok := errors.AsType[x509.CertificateInvalidError](err); ok {
		return describeInvalid(e, whose)
	}
	if remote, ok := errors.AsType[*net.OpError](err); ok && remote.Op == "remote error" {
		return describeAlert(remote.Err.Error())
	}
	return ""
}

func describeInvalid(e x509.CertificateInvalidError, whose string) string {
	switch {
	case e.Reason == x509.Expired && e.Cert.IsCA:
		return fmt.Sprintf("the CA certificate in %s expired on %s (local time is %s): run \"flotilla cert renew\" on the machine that has ca.key, and copy the file to all nodes and users",
			caCertFile, formatTime(e.Cert.NotAfter), formatTime(time.Now()))
	case e.Reason == x509.Expired && time.Now().Before(e.Cert.NotBefore):
		return fmt.Sprintf("%s is not valid until %s (local time is %s): one of the clocks is wrong",
			whose, formatTime(e.Cert.NotBefore), formatTime(time.Now()))
	case e.Reason == x509.Expired:
		return fmt.Sprintf("%s expired on %s (local time is %s): renew it with \"flotilla cert renew\"", whose, formatTime(e.Cert.NotAfter), formatTime(time.Now()))
	case e.Reason == x509.IncompatibleUsage:
		return whose + " has the wrong key usage: nodes need a node certificate, and clients a client certificate"
	}
	return ""
}

// describeAlert explains a TLS alert with which a node rejected this process's certificate.
func describeAlert(text string) string {
	switch text {
	case alertExpired.Error():
		return "the node rejected the client certificate: it has expired or is not yet valid by the node's clock; check it with \"flotilla cert ls\" and renew it with \"flotilla cert renew\""
	case alertUnknownCA.Error():
		return "the node rejected the client certificate: it was signed by another CA, which the node does not trust; pass a certificate of this cluster with --certs"
	case alertRequired.Error():
		return "the node requires a client certificate: pass --certs DIR with a certificate of this cluster"
	case alertBadCertificate.Error():
		return "the node rejected the client certificate: it was revoked, has the wrong key usage, or is damaged; issue a new one with \"flotilla cert client\""
	}
	return ""
}

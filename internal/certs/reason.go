package certs

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"net"

	"github.com/flotilla-kv/flotilla/internal/refusal"
)

// The TLS alerts with which a node rejects a certificate, from RFC 8446, section 6.
const (
	alertBadCertificate tls.AlertError = 42
	alertExpired        tls.AlertError = 45
	alertUnknownCA      tls.AlertError = 48
	alertRequired       tls.AlertError = 116
)

// explainOutgoing is like explain, and adds the reason that refusal.Of finds in the errors of
// calls. asked is empty after the handshake.
func explainOutgoing(err error, asked string) error {
	if reason := reasonOf(err, asked != ""); reason != "" {
		return reason.Wrap(explain(err, asked))
	}
	return explain(err, asked)
}

func reasonOf(err error, inHandshake bool) refusal.Reason {
	switch {
	case isAlert(err, alertUnknownCA), wraps[x509.UnknownAuthorityError](err):
		return refusal.OtherCA
	case isAlert(err, alertBadCertificate):
		return refusal.Revoked
	case isAlert(err, alertExpired), isAlert(err, alertRequired),
		wraps[*tls.CertificateVerificationError](err),
		errors.Is(err, errRevoked), errors.Is(err, errNotANode):
		return refusal.BadCertificate
	case errors.Is(err, ErrOtherCluster):
		return refusal.UnknownToken
	case inHandshake && wraps[tls.RecordHeaderError](err):
		return refusal.NoTLS
	case inHandshake && errors.Is(err, io.EOF):
		return refusal.Closed
	}
	return ""
}

// isAlert compares texts, because crypto/tls does not export the type of a received alert.
func isAlert(err error, alert tls.AlertError) bool {
	remote, ok := errors.AsType[*net.OpError](err)
	return ok && isRemoteAlert(err) && remote.Err.Error() == alert.Error()
}

func wraps[E error](err error) bool {
	_, ok := errors.AsType[E](err)
	return ok
}

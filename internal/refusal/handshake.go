package refusal

import (
	"slices"

	"google.golang.org/grpc/status"
)

// The reasons for which a TLS connection from this process fails.
const (
	Closed         Reason = "CLOSED"          // by a server without TLS, or a proxy without a node
	NoTLS          Reason = "NO_TLS"          // the server answers in plaintext
	OtherCA        Reason = "OTHER_CA"        // one side does not trust the other's CA
	UnknownToken   Reason = "UNKNOWN_TOKEN"   // the node cannot prove that it knows the token
	Revoked        Reason = "REVOKED"         // the node will never accept this side's certificate
	BadCertificate Reason = "BAD_CERTIFICATE" // any other fault of either side's certificate
)

// IsTLS reports whether a server has answered, but TLS is misconfigured on one side.
func (r Reason) IsTLS() bool {
	return slices.Contains([]Reason{NoTLS, OtherCA, UnknownToken, Revoked, BadCertificate}, r)
}

// Wrap gives the error of a connection attempt the reason. gRPC fails the calls with its status,
// even those that wait for a ready connection. Of any other error it keeps only the text.
func (r Reason) Wrap(err error) error { return handshakeError{err, r} }

type handshakeError struct {
	error
	reason Reason
}

func (e handshakeError) Unwrap() error { return e.error }

func (e handshakeError) GRPCStatus() *status.Status {
	return status.Convert(e.reason.Errorf("%v", e.error))
}

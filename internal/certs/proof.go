package certs

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
)

// A client with a token has no ca.crt. It normally authenticates a node with the CA that the token
// pins. After a CA rotation no node has a certificate from that CA, so the node instead proves that
// it knows the token. Both sides negotiate this with ALPN, and exchange these messages before
// HTTP/2 begins. The client has no nodes.txt either, so it also requires the proof from a node
// whose certificate has another name than NodeName.
//
//	client: kind(1) id(16)    kind is noProof if the pin sufficed; the node then sends nothing
//	node:   HMAC-SHA256(key, keying material exported from this TLS session)
//
// For a user token, the key is the hash that the cluster stores, and the id is the first half of
// that hash. For a join token, the key is its MAC and the id is its claim. Either way at least 128
// bits of the key are known only to the token's holder and the cluster, and the client sends the
// token only after verifying the proof. The keying material differs for each TLS session (RFC 8446,
// section 7.5), so an attacker cannot relay a real node's response.
const (
	proofProtocol = "flotilla-token-proof/1+h2"
	proofLabel    = "EXPORTER-flotilla-token-proof"

	noProof, userProof, joinProof byte = 0, 1, 2
)

// OffersProof reports whether a client's ALPN protocols request a proof, which only Credentials
// give.
func OffersProof(protocols []string) bool { return slices.Contains(protocols, proofProtocol) }

// TokenID identifies a token in a proof request.
type TokenID [claimBytes]byte

// ProofKeys returns the user token hash that begins with id. It returns an error if the node has
// not loaded the cluster's tokens yet. The connection is then closed, so that the client retries;
// an invalid proof would make it conclude that it has reached a different cluster.
type ProofKeys func(id TokenID) (hash [sha256.Size]byte, ok bool, err error)

// ProveTokens enables token proofs on a server. Call it before c is used.
func (c *Credentials) ProveTokens(keys ProofKeys) { c.keys = keys }

func proofOf(conn *tls.Conn, key []byte) ([]byte, error) {
	state := conn.ConnectionState()
	session, err := state.ExportKeyingMaterial(proofLabel, nil, sha256.Size)
	if err != nil {
		return nil, fmt.Errorf("export TLS keying material for the token proof: %w", err)
	}
	h := hmac.New(sha256.New, key)
	h.Write(session)
	return h.Sum(nil), nil
}

// prove performs the node side of the token proof. It is bounded by gRPC's handshake deadline.
func (c *Credentials) prove(conn *tls.Conn) error {
	var request [1 + len(TokenID{})]byte
	if _, err := io.ReadFull(conn, request[:]); err != nil || request[0] == noProof {
		return err
	}
	// For an unknown token the key stays empty, so the client rejects the proof.
	var key []byte
	switch id := TokenID(request[1:]); request[0] {
	case userProof:
		hash, ok, err := c.keys(id)
		if err != nil {
			return err
		}
		if ok {
			key = hash[:]
		}
	case joinProof:
		if a, err := OpenCA(c.id.dir); err == nil {
			key, _ = a.mac(id[:])
		}
	}
	proof, err := proofOf(conn, key)
	if err == nil {
		_, err = conn.Write(proof)
	}
	return err
}

// dial performs the TLS handshake with the node at host, using the token to authenticate the node.
func (t *Token) dial(ctx context.Context, raw net.Conn, host string) (*tls.Conn, error) {
	pinned := false
	conn := tls.Client(raw, &tls.Config{
		MinVersion: tls.VersionTLS13, NextProtos: []string{proofProtocol, http2}, ServerName: host,
		// the node is verified by the pinned CA or the token proof instead
		InsecureSkipVerify: true,
		VerifyConnection: func(c tls.ConnectionState) (err error) {
			pinned, err = t.verify(c.PeerCertificates, host)
			if err == nil && !pinned && c.NegotiatedProtocol != proofProtocol {
				return ErrOtherCluster
			}
			return err
		},
	})
	err := conn.HandshakeContext(ctx)
	if err == nil && conn.ConnectionState().NegotiatedProtocol == proofProtocol {
		stop := context.AfterFunc(ctx, func() { _ = raw.Close() })
		if err = t.requestProof(conn, pinned); !stop() {
			err = ctx.Err()
		}
	}
	if err != nil {
		return nil, err
	}
	return conn, nil
}

// verify reports whether a node's certificate has the reserved name and chains to the pinned CA,
// which the node includes in its chain. It returns an error for problems that a proof cannot
// override, such as expiry or a host mismatch.
func (t *Token) verify(shown []*x509.Certificate, host string) (pinned bool, err error) {
	cas := slices.DeleteFunc(slices.Clone(shown[1:]), func(cert *x509.Certificate) bool {
		return !cert.IsCA || pinOf(cert) != t.pin
	})
	options := x509.VerifyOptions{
		Roots: poolOf(cas), Intermediates: poolOf(shown[1:]), DNSName: host,
	}
	_, err = shown[0].Verify(options)
	pinned = err == nil
	// Verify checks the leaf's validity period and host name before it builds a chain, so this
	// error implies that both are valid.
	if _, ok := errors.AsType[x509.UnknownAuthorityError](err); ok {
		err = nil
	}
	if err != nil {
		return false, &tls.CertificateVerificationError{UnverifiedCertificates: shown, Err: err}
	}
	if !isServerChain(shown[:1]) {
		return false, fmt.Errorf("%w: it presented the certificate of user %q", errNotANode, nameOf(shown[0]))
	}
	return pinned && shown[0].Subject.CommonName == NodeName, nil
}

// requestProof performs the client side of the token proof.
func (t *Token) requestProof(conn *tls.Conn, pinned bool) error {
	var request [1 + len(TokenID{})]byte
	if pinned {
		_, err := conn.Write(request[:])
		return err
	}
	hash := t.Hash()
	kind, id, key := userProof, hash[:], hash[:]
	if t.ForJoin() {
		kind, id, key = joinProof, t.secret, t.secret[claimBytes:]
	}
	request[0] = kind
	copy(request[1:], id)
	if _, err := conn.Write(request[:]); err != nil {
		return err
	}
	want, err := proofOf(conn, key)
	if err != nil {
		return err
	}
	got := make([]byte, len(want))
	if _, err := io.ReadFull(conn, got); err != nil {
		return err
	}
	if !hmac.Equal(got, want) {
		return ErrOtherCluster
	}
	return nil
}

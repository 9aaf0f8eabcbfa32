package certs

import (
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"time"

	"google.golang.org/grpc/credentials"

	"github.com/flotilla-kv/flotilla/internal/textfile"
)

// Tokens authenticate callers that have no certificate. Each starts with a truncated hash of the
// CA's public key, which lets the holder authenticate the cluster (proof.go handles a rotated CA):
//
//	flotilla-user-  pin(16) secret(24)
//	flotilla-join-  pin(16) expires(8) nonce(8) mac(16)
//
// The cluster stores a hash of a user token's secret (package access). A join token is not stored:
// its MAC is derived from the CA's private key, so any node with that key can verify it.
const (
	userToken = "flotilla-user-"
	joinToken = "flotilla-join-"

	pinBytes    = 16
	secretBytes = 24
	macBytes    = 16
	claimBytes  = 16 // size of a join token's claim: its expiry time and nonce

	// AuthorizationKey is the metadata key that carries a token.
	AuthorizationKey = "authorization"
	// Bearer precedes the token in the metadata value.
	Bearer = "Bearer "
)

// Token is a credential that replaces a client certificate.
type Token struct {
	kind   string
	pin    [pinBytes]byte
	secret []byte
}

func pinOf(cert *x509.Certificate) [pinBytes]byte {
	sum := sha256.Sum256(cert.RawSubjectPublicKeyInfo)
	return [pinBytes]byte(sum[:pinBytes])
}

// NewUserToken generates a user token that pins the first CA in dir.
func NewUserToken(dir string) (*Token, error) {
	all, err := readCerts(filepath.Join(dir, caCertFile))
	if err != nil {
		return nil, err
	}
	t := &Token{kind: userToken, pin: pinOf(all[0]), secret: make([]byte, secretBytes)}
	_, _ = rand.Read(t.secret) // never fails
	return t, nil
}

// ParseToken parses a token. Its errors never include any part of the text.
func ParseToken(text string) (*Token, error) {
	text = strings.TrimSpace(string(textfile.Normalize([]byte(text))))
	for kind, secret := range map[string]int{
		userToken: secretBytes, joinToken: claimBytes + macBytes,
	} {
		rest, ok := strings.CutPrefix(text, kind)
		if !ok {
			continue
		}
		data, err := base64.RawURLEncoding.DecodeString(rest)
		if err != nil || len(data) != pinBytes+secret {
			return nil, errors.New("the token is malformed: copy all of it, starting at \"flotilla-\"")
		}
		return &Token{kind: kind, pin: [pinBytes]byte(data), secret: data[pinBytes:]}, nil
	}
	return nil, fmt.Errorf("not a token: tokens start with %s (from \"flotilla access token\") or %s (from \"flotilla nodes invite\")",
		userToken, joinToken)
}

// String returns the token in the format of ParseToken.
func (t *Token) String() string {
	return t.kind + base64.RawURLEncoding.EncodeToString(append(t.pin[:], t.secret...))
}

// ForJoin reports whether t is a join token.
func (t *Token) ForJoin() bool { return t.kind == joinToken }

// Hash returns the hash that the cluster stores for a user token.
func (t *Token) Hash() [sha256.Size]byte { return sha256.Sum256(t.secret) }

// CutBearer removes the scheme Bearer from an authorization, and reports whether it was there. The
// scheme is case-insensitive, and several spaces may follow it (RFC 9110, section 11).
func CutBearer(authorization string) (token string, found bool) {
	if len(authorization) < len(Bearer) || !strings.EqualFold(authorization[:len(Bearer)], Bearer) {
		return authorization, false
	}
	return strings.TrimLeft(authorization[len(Bearer):], " "), true
}

// TokenFromMetadata returns the token in a call's authorization metadata, or nil.
func TokenFromMetadata(values []string) *Token {
	for _, v := range values {
		if text, ok := CutBearer(v); ok {
			if t, err := ParseToken(text); err == nil {
				return t
			}
		}
	}
	return nil
}

// Invite returns a join token, with which a new node obtains its certificate, and the token's
// expiry time.
func (a *CA) Invite(valid time.Duration) (*Token, time.Time, error) {
	expires := a.now().Add(valid)
	t := &Token{kind: joinToken, pin: pinOf(a.cert), secret: make([]byte, claimBytes)}
	binary.BigEndian.PutUint64(t.secret, uint64(expires.UnixMilli()))
	_, _ = rand.Read(t.secret[8:]) // never fails
	mac, err := a.mac(t.secret)
	t.secret = append(t.secret, mac...)
	return t, expires, err
}

// Check verifies that a join token was issued by this CA and has not expired.
func (a *CA) Check(t *Token) error {
	if !t.ForJoin() {
		return errors.New("this is a user token: a new node needs a join token from \"flotilla nodes invite\"")
	}
	mac, err := a.mac(t.secret[:claimBytes])
	if err != nil {
		return err
	}
	if t.pin != pinOf(a.cert) || !hmac.Equal(mac, t.secret[claimBytes:]) {
		return errors.New("the token belongs to another cluster: run \"flotilla nodes invite\" on this one")
	}
	expires := time.UnixMilli(int64(binary.BigEndian.Uint64(t.secret)))
	if now := a.now(); !now.Before(expires) {
		return fmt.Errorf("the token expired on %s (local time is %s): create a new one with \"flotilla nodes invite\"", formatTime(expires), formatTime(now))
	}
	return nil
}

func (a *CA) mac(claim []byte) ([]byte, error) {
	key, err := x509.MarshalPKCS8PrivateKey(a.key)
	if err != nil {
		return nil, fmt.Errorf("encode the CA key: %w", err)
	}
	// The key also signs certificates, so derive a separate MAC key from it.
	derived := sha256.Sum256(append([]byte("flotilla join token\n"), key...))
	h := hmac.New(sha256.New, derived[:])
	h.Write(claim)
	return h.Sum(nil)[:macBytes], nil
}

// Credentials returns gRPC credentials for dialing the token's cluster.
func (t *Token) Credentials() *Credentials {
	return &Credentials{token: t, plain: &plainPeers{until: make(map[string]time.Time)}}
}

// ErrOtherCluster is returned if a node has no certificate from the token's CA and cannot prove
// that it knows the token.
var ErrOtherCluster = errors.New("the node is in another cluster than the token: check the address, or get a new token if this one was revoked")

// Caller returns credentials that attach the token to every call.
func (t *Token) Caller() credentials.PerRPCCredentials { return bearerToken{t.String()} }

type bearerToken struct{ text string }

// GetRequestMetadata implements credentials.PerRPCCredentials.
func (s bearerToken) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{AuthorizationKey: Bearer + s.text}, nil
}

// RequireTransportSecurity prevents the token from being sent in plaintext.
func (s bearerToken) RequireTransportSecurity() bool { return true }

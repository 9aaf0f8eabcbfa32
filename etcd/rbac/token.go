package rbac

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"strings"

	"go.etcd.io/etcd/api/v3/authpb"
)

// A token is "ks1.KEYSPACE.PAYLOAD". The payload is the signature, the login time and the user
// name, in base64. Any node can verify it with the keyspace's state, so none needs to store it. The
// signature covers the user's password hash, so a new password invalidates the user's tokens.

const (
	tokenPrefix = "ks1."
	// SecretBytes is the length of State.Secret.
	SecretBytes = 32
	timeBytes   = 8
)

// NewSecret returns a value for State.Secret.
func NewSecret() []byte {
	secret := make([]byte, SecretBytes)
	_, _ = rand.Read(secret) //lint:allow random a signing key must be unpredictable
	return secret
}

// Token returns a token for a user who logged in at the given Unix time.
func (s *State) Token(keyspace string, u *authpb.User, issued int64) string {
	claims := append(binary.BigEndian.AppendUint64(nil, uint64(issued)), u.Name...)
	payload := append(s.sign(keyspace, u, claims), claims...)
	return tokenPrefix + keyspace + "." + base64.RawURLEncoding.EncodeToString(payload)
}

func (s *State) sign(keyspace string, u *authpb.User, claims []byte) []byte {
	mac := hmac.New(sha256.New, s.Secret)
	var size [4]byte
	for _, field := range [...][]byte{[]byte(keyspace), u.Password, claims} {
		binary.BigEndian.PutUint32(size[:], uint32(len(field)))
		_, _ = mac.Write(size[:])
		_, _ = mac.Write(field)
	}
	return mac.Sum(nil)
}

// TokenKeyspace returns the keyspace that a token claims to be from, without verifying it. ok is
// false for any other kind of token.
func TokenKeyspace(token string) (keyspace string, ok bool) {
	if token, ok = strings.CutPrefix(token, tokenPrefix); !ok {
		return "", false
	}
	keyspace, _, ok = strings.Cut(token, ".")
	return keyspace, ok
}

// Verify returns the user and the login time of a token. The user is nil if the token is invalid.
func (s *State) Verify(keyspace, token string) (u *authpb.User, issued int64) {
	encoded, ok := strings.CutPrefix(token, tokenPrefix+keyspace+".")
	if !ok || len(s.Secret) != SecretBytes {
		return nil, 0
	}
	payload, err := base64.RawURLEncoding.Strict().DecodeString(encoded)
	if err != nil || len(payload) <= sha256.Size+timeBytes {
		return nil, 0
	}
	signature, claims := payload[:sha256.Size], payload[sha256.Size:]
	u = s.User(string(claims[timeBytes:]))
	if u == nil || !hmac.Equal(signature, s.sign(keyspace, u, claims)) {
		return nil, 0
	}
	return u, int64(binary.BigEndian.Uint64(claims))
}

package encfs

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/flotilla-kv/flotilla/internal/invariant"
	"github.com/flotilla-kv/flotilla/internal/textfile"
)

// keyBytes is the size of a store key and of a file key.
const keyBytes = 32

// Keys is a list of store keys. The first seals, and all of them unseal. It is empty for a plain
// store. Printing it shows only the IDs.
type Keys []Key

// Key is what is derived from a store key.
type Key struct {
	id   [keyIDBytes]byte
	aead cipher.AEAD
	// random fills file keys and nonces.
	random func([]byte)
}

// String returns the key's ID, which is not secret.
func (k Key) String() string { return hex.EncodeToString(k.id[:]) }

// ID returns the ID of the first key, or "" if there is none.
func (keys Keys) ID() string {
	if len(keys) == 0 {
		return ""
	}
	return keys[0].String()
}

// Has reports whether one of the keys has the ID.
func (keys Keys) Has(id string) bool {
	return slices.ContainsFunc(keys, func(k Key) bool { return k.String() == id })
}

// GenerateKey returns the text of a key file with a new key, and the key's ID.
func GenerateKey() (text []byte, id string) {
	secret := make([]byte, keyBytes)
	secureRandom(secret)
	id = deriveKey(secret).String()
	return fmt.Appendf(nil, "# Flotilla store key %s. The data cannot be read without it.\n%s\n",
		id, base64.StdEncoding.EncodeToString(secret)), id
}

// ParseKeys reads one key per line: 32 bytes in base64 or hexadecimal. It skips empty lines, and
// those that begin with #. Its errors never quote the text.
func ParseKeys(text []byte) (keys Keys, err error) {
	for i, line := range strings.Split(string(textfile.Normalize(text)), "\n") {
		if line == "" || line[0] == '#' {
			continue
		}
		secret := decodeSecret(line)
		if secret == nil {
			return nil, fmt.Errorf("line %d is not a key of %d bytes in base64 or hexadecimal", i+1, keyBytes)
		}
		keys = append(keys, deriveKey(secret))
	}
	if len(keys) == 0 {
		return nil, errors.New("it has no key")
	}
	return keys, nil
}

func decodeSecret(line string) []byte {
	for _, decode := range []func(string) ([]byte, error){
		hex.DecodeString, base64.StdEncoding.DecodeString, base64.RawStdEncoding.DecodeString,
		base64.URLEncoding.DecodeString, base64.RawURLEncoding.DecodeString,
	} {
		if secret, err := decode(line); err == nil && len(secret) == keyBytes {
			return secret
		}
	}
	return nil
}

// ForSimulation returns keys that do not draw from crypto/rand, and are therefore not secure. The
// simulator seeds that generator for Raft, and files are created in an order that it does not
// control. random must be safe for concurrent use.
func (keys Keys) ForSimulation(random func([]byte)) Keys {
	keys = slices.Clone(keys)
	for i := range keys {
		keys[i].random = random
	}
	return keys
}

func secureRandom(p []byte) { _, _ = rand.Read(p) } // never returns an error

func (k Key) newFileKey() []byte {
	fileKey := make([]byte, keyBytes)
	k.random(fileKey)
	return fileKey
}

func deriveKey(secret []byte) Key {
	id := mustDerive(hkdf.Key(sha256.New, secret, nil, "flotilla store key ID", keyIDBytes))
	sealing := mustDerive(hkdf.Key(sha256.New, secret, nil, "flotilla store key seal", keyBytes))
	aead := mustDerive(cipher.NewGCM(newCipher(sealing)))
	return Key{[keyIDBytes]byte(id), aead, secureRandom}
}

func newCipher(key []byte) cipher.Block { return mustDerive(aes.NewCipher(key)) }

// mustDerive is for calls that fail only if a size is wrong, and all sizes are constants.
func mustDerive[T any](v T, err error) T {
	if err != nil {
		invariant.Failf("derive a key: %v", err)
	}
	return v
}

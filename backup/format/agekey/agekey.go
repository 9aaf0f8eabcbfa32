// Package agekey encrypts backups with age. Key files have the format of age-keygen, so the age
// tool can decrypt any object. It is separate from package format so that nodes do not link age.
package agekey

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"

	"filippo.io/age"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/atomicfile"
	"github.com/flotilla-kv/flotilla/internal/keyguard"
	"github.com/flotilla-kv/flotilla/internal/textfile"
)

const maxFileBytes = 64 << 10

// Key is the contents of a key file. It decrypts with any of the file's private keys, and new
// backups are encrypted to the first.
type Key struct {
	identities []age.Identity
	secret     string // the first private key
	recipient  string
}

var _ format.Key = (*Key)(nil)

// Generate returns a new key, and disables core dumps.
func Generate() (*Key, error) {
	if err := keyguard.DisableCoreDumps(); err != nil {
		return nil, err
	}
	//lint:ignore SA1019 age cannot combine a post-quantum key with users' X25519 recipients
	id, err := age.GenerateX25519Identity()
	if err != nil {
		return nil, err
	}
	return &Key{[]age.Identity{id}, id.String(), id.Recipient().String()}, nil
}

// Load reads a key file, which may also be a pipe, and disables core dumps. It refuses a file that
// everyone can read. Its errors never contain the file's contents.
func Load(path string) (*Key, error) {
	if err := keyguard.DisableCoreDumps(); err != nil {
		return nil, err
	}
	key, err := read(path)
	if err != nil {
		return nil, err
	}
	if err := keyguard.CheckFile(path); err != nil {
		return nil, fmt.Errorf("the backup key is exposed: %w", err)
	}
	return key, nil
}

func read(path string) (*Key, error) {
	if strings.HasPrefix(strings.ToUpper(strings.TrimSpace(path)), "AGE-SECRET-KEY-") {
		return nil, errors.New("the backup key must be the path of a key file, not the key itself")
	}
	f, err := os.Open(path)
	if err != nil {
		return nil, fmt.Errorf("cannot read the backup key: %w", err)
	}
	defer f.Close() //nolint:errcheck // read-only
	data, err := io.ReadAll(io.LimitReader(f, maxFileBytes))
	if err != nil {
		return nil, fmt.Errorf("cannot read the backup key: %w", err)
	}
	text := bytes.NewReader(textfile.Normalize(data))
	if identities, err := age.ParseIdentities(text); err == nil {
		switch id := identities[0].(type) {
		case *age.X25519Identity:
			return &Key{identities, id.String(), id.Recipient().String()}, nil
		case *age.HybridIdentity:
			return &Key{identities, id.String(), id.Recipient().String()}, nil
		}
	}
	return nil, fmt.Errorf("%s is not a backup key: expected a line that begins with AGE-SECRET-KEY-, as written by flotilla backup init or age-keygen", path)
}

// Save writes the key durably to a new file that only its owner can read. It never replaces a file.
func (k *Key) Save(path string) error {
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return fmt.Errorf("cannot create the backup key: %w", err)
	}
	_, err = fmt.Fprintf(f, "# Flotilla backup key. The backup cannot be read without it.\n# public key: %s\n%s\n", k.recipient, k.secret)
	err = errors.Join(err, f.Sync(), f.Close(), atomicfile.SyncDir(filepath.Dir(path)))
	if err != nil {
		return errors.Join(fmt.Errorf("cannot write the backup key: %w", err), os.Remove(path))
	}
	return nil
}

// Recipient implements format.Key.
func (k *Key) Recipient() string { return k.recipient }

// String returns the public key, so that printing a Key does not reveal it.
func (k *Key) String() string { return k.recipient }

// CheckRecipients returns an error unless an object can be encrypted to this key and the others.
func (k *Key) CheckRecipients(others []string) error {
	_, err := k.Encrypt(io.Discard, append([]string{k.recipient}, others...))
	return err
}

// Encrypt implements format.Key.
func (k *Key) Encrypt(dst io.Writer, recipients []string) (io.WriteCloser, error) {
	var list []age.Recipient
	for _, text := range recipients {
		//lint:ignore SA1019 existing backups have X25519 recipients
		parsed, err := age.ParseRecipients(strings.NewReader(text))
		if err != nil || strings.Contains(text, "\n") {
			// The text is not shown, because it may be a private key.
			return nil, errors.New("invalid recipient: expected an age public key, which begins with age1 (age-keygen -y FILE prints it)")
		}
		list = append(list, parsed...)
	}
	return age.Encrypt(dst, list...)
}

// Decrypt implements format.Key.
func (k *Key) Decrypt(src io.Reader) (io.Reader, error) {
	r, err := age.Decrypt(src, k.identities...)
	if _, ok := errors.AsType[*age.NoIdentityMatchError](err); ok {
		return nil, format.ErrWrongKey
	}
	return r, err
}

// Secret implements format.Key. It returns the object's file key.
func (k *Key) Secret(object []byte) ([]byte, error) {
	header, err := age.ExtractHeader(bytes.NewReader(object))
	if err != nil {
		return nil, err
	}
	return age.DecryptHeader(header, k.identities...)
}

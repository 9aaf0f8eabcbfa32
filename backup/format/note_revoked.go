package format

import (
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
)

const (
	revokedPrefix = "note-revoked-"
	// maxPublicKeyBytes is well above the size of any key that TLS accepts.
	maxPublicKeyBytes = 16 << 10
)

// revokedNote names the note that holds a revoked public key, by its hash and a MAC. As with a
// promotion, access to the target of an encrypted backup must not be enough to lock a user out.
func (b *Backup) revokedNote(key []byte) noteFields {
	hash, mac, number := sha256.Sum256(key), hmac.New(sha256.New, b.secret), binary.BigEndian.Uint64
	fmt.Fprintf(mac, "flotilla revocation %s %x", b.ID(), key)
	return noteFields{number(hash[:]), number(hash[8:]), number(mac.Sum(nil))}
}

// WriteRevokedKey notes that the cluster refuses the certificates for a DER-encoded public key.
func (b *Backup) WriteRevokedKey(ctx context.Context, key []byte) error {
	return b.put(ctx, noteName(revokedPrefix, b.revokedNote(key)), key)
}

// RevokedKeys returns the keys of all valid notes, even with an error about another one. known is
// an earlier result, whose notes are not read again.
func (b *Backup) RevokedKeys(ctx context.Context, known [][]byte) (keys [][]byte, err error) {
	read := map[noteFields][]byte{}
	for _, key := range known {
		read[b.revokedNote(key)] = key
	}
	var notes []noteFields
	err = b.listNotes(ctx, revokedPrefix, func(n noteFields) { notes = append(notes, n) })
	for _, n := range notes {
		name, key := noteName(revokedPrefix, n), read[n]
		var failed error
		if key == nil {
			key, failed = b.get(ctx, name, maxPublicKeyBytes)
		}
		if failed == nil && b.revokedNote(key) != n {
			failed = fmt.Errorf("%s has an invalid MAC: delete it, and restart the backup's agent", name)
		}
		if err = cmp.Or(err, failed); failed == nil {
			keys = append(keys, key)
		}
	}
	return keys, err
}

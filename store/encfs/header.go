package encfs

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"hash/crc32"
	"io"
)

const (
	slots      = 2
	blockBytes = 4 << 10
	// HeaderBytes is what a file takes on disk in addition to its contents.
	HeaderBytes = slots * blockBytes

	magic         = "FLOTENC\x00"
	formatVersion = 1
	keyIDBytes    = 8
	// The offsets in a slot.
	versionAt  = len(magic)
	keyIDAt    = versionAt + 4
	nonceAt    = keyIDAt + keyIDBytes
	sealedAt   = nonceAt + 12
	checksumAt = sealedAt + keyBytes + 16 // with GCM's tag
	slotBytes  = checksumAt + 4
)

var (
	// ErrDamaged means that a file has no intact slot, so its contents are lost.
	ErrDamaged = errors.New("both copies of the encryption header are damaged")
	// ErrNewerFormat means that a slot is intact, but has a format that this binary does not know.
	ErrNewerFormat = errors.New("the encryption header is from a newer release")
)

// KeyError means that a file is sealed with a store key that was not given.
type KeyError struct{ ID string }

// Error names the key.
func (e KeyError) Error() string { return "it is encrypted with store key " + e.ID }

func checksum(slot []byte) uint32 {
	return crc32.Checksum(slot[:checksumAt], crc32.MakeTable(crc32.Castagnoli))
}

// seal returns one block of a header.
func (k Key) seal(fileKey []byte) []byte {
	head := append(binary.BigEndian.AppendUint32([]byte(magic), formatVersion), k.id[:]...)
	block := make([]byte, blockBytes)
	copy(block, head)
	nonce := block[nonceAt:sealedAt]
	k.random(nonce)
	copy(block[sealedAt:], k.aead.Seal(nil, nonce, fileKey, head))
	binary.BigEndian.PutUint32(block[checksumAt:], checksum(block))
	return block
}

// slot is the result of reading a slot. It has either a file key or an error.
type slot struct {
	fileKey []byte
	current bool // it is sealed with the first key
	err     error
}

func (keys Keys) readSlot(f io.ReaderAt, index int) slot {
	b := make([]byte, slotBytes)
	n, err := f.ReadAt(b, int64(index)*blockBytes)
	switch {
	case n < slotBytes && !errors.Is(err, io.EOF):
		return slot{err: err}
	case n < slotBytes, string(b[:versionAt]) != magic,
		binary.BigEndian.Uint32(b[checksumAt:]) != checksum(b):
		return slot{err: ErrDamaged}
	case binary.BigEndian.Uint32(b[versionAt:]) != formatVersion:
		return slot{err: ErrNewerFormat}
	}
	id := [keyIDBytes]byte(b[keyIDAt:])
	for i, k := range keys {
		if k.id != id {
			continue
		}
		fileKey, err := k.aead.Open(nil, b[nonceAt:sealedAt], b[sealedAt:checksumAt], b[:nonceAt])
		if err != nil {
			return slot{err: ErrDamaged}
		}
		return slot{fileKey: fileKey, current: i == 0}
	}
	return slot{err: KeyError{hex.EncodeToString(id[:])}}
}

// header is the result of reading both slots.
type header [slots]slot

func (keys Keys) readHeader(f io.ReaderAt) header {
	return header{keys.readSlot(f, 0), keys.readSlot(f, 1)}
}

// fileKey returns the key from either slot. The error is ErrDamaged only if that holds for both.
func (h header) fileKey() ([]byte, error) {
	for _, s := range h {
		if s.err == nil {
			return s.fileKey, nil
		}
	}
	if errors.Is(h[0].err, ErrDamaged) || h[1].intact() && !h[0].intact() {
		return nil, h[1].err
	}
	return nil, h[0].err
}

// intact reports whether the slot was read, and has a correct checksum.
func (s slot) intact() bool { return s.err == nil || isRefusal(s.err) }

// isRefusal reports whether err concerns an intact slot that cannot be opened.
func isRefusal(err error) bool {
	_, needsKey := errors.AsType[KeyError](err)
	return needsKey || errors.Is(err, ErrNewerFormat)
}

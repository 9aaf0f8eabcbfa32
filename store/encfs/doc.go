// Package encfs encrypts the files of a store. Each file has its own AES-256-CTR key, which its
// header holds, sealed with the node's store key. There is no registry of keys that could be torn,
// stale or lost. The files directly in the store's directory stay plain, and all below them are
// encrypted.
//
// # Format
//
// The header is two blocks of 4 KiB, so the pages of the contents stay aligned. Each block begins
// with a slot, and is padded with zeros:
//
//	magic(8) version(4) keyID(8) nonce(12) sealedFileKey(48) crc32c(4)
//
// HKDF-SHA256 derives the key ID and an AES-256-GCM key from the store key. The seal covers the
// first three fields, but not the file's name, because files are linked and renamed. The counter of
// a byte is its offset in the contents, divided by 16. Integers are big-endian.
//
// A slot with a wrong checksum is damaged. An intact slot under an unknown key causes a KeyError,
// and never counts as damage. A file without an intact slot is empty if it is no longer than a
// header, because a crash may have interrupted its creation. Reading a longer one returns
// ErrDamaged. A writer that reads unsynced files after a crash must therefore sync each new file
// before it writes to it.
//
// # No key stream is used twice
//
// CTR is secure as long as no two different bytes are encrypted with the same key at the same
// offset. Four rules ensure that:
//
//  1. Only Create makes a file key, and it draws each from crypto/rand, except in the
//     simulator. A reused name gets a new key.
//  2. Only the handle that Create returns can encrypt. Open returns a handle that cannot write, and
//     OpenReadWrite and ReuseForWrite fail. After a crash, nobody can write under the key again.
//  3. That handle encrypts only at its position, which advances with each byte that it encrypts.
//     After a failed write, it refuses all further ones. A layer that retries short writes belongs
//     below this one, where it repeats the same ciphertext.
//  4. WriteAt encrypts nothing. It accepts only zeros beyond the position, and stores them as they
//     are, like preallocated blocks. Encrypted zeros would be the key stream of the bytes that
//     later replace them.
//
// Sealing uses random nonces, which are safe for 2^32 seals under one store key.
//
// # Rotation
//
// Reseal changes the store key, and keeps the file keys. It writes and syncs one slot before it
// touches the other, so a torn write leaves a slot that opens with the old key or the new one.
//
// # Not protected
//
// CTR does not authenticate: the store's checksums find accidents, but not deliberate changes.
// Names, sizes and times of files are visible, and so are memory, swap and logs. An old store key
// still opens any copy of a header that it has sealed. A running machine that is cloned breaks rule
// 3, because both copies append under one key.
package encfs

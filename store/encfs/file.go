package encfs

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"encoding/binary"
	"errors"
	"io"
	"io/fs"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// file is an encrypted file. It does not embed the raw file, so that no method can bypass the
// cipher. As for any vfs.File, only ReadAt may be called concurrently.
type file struct {
	raw     vfs.File
	block   cipher.Block // nil if readErr is set
	readErr error        // why a file without a header cannot be read
	read    int64        // the position of Read

	// encrypter is the key stream from the offset written on. It is nil unless this handle has
	// created the file, and all of its writes have succeeded.
	encrypter cipher.Stream
	written   int64
}

// streamAt returns the key stream from an offset of the contents.
func (f *file) streamAt(offset int64) cipher.Stream {
	var buf [aes.BlockSize]byte
	binary.BigEndian.PutUint64(buf[aes.BlockSize/2:], uint64(offset)/aes.BlockSize)
	stream := cipher.NewCTR(f.block, buf[:]) // copies the counter
	skipped := buf[:offset%aes.BlockSize]
	stream.XORKeyStream(skipped, skipped)
	return stream
}

// Write implements vfs.File, which allows it to overwrite p.
func (f *file) Write(p []byte) (int, error) {
	if f.encrypter == nil {
		return 0, errAppendOnly
	}
	f.encrypter.XORKeyStream(p, p)
	f.written += int64(len(p))
	n, err := f.raw.Write(p)
	if err != nil {
		f.encrypter = nil
	}
	return n, err
}

// WriteAt stores zeros beyond the end of the contents, without encrypting them. They read as noise.
func (f *file) WriteAt(p []byte, offset int64) (int, error) {
	if f.encrypter == nil || offset < f.written || bytes.Count(p, []byte{0}) != len(p) {
		return 0, errAppendOnly
	}
	return f.raw.WriteAt(p, offset+HeaderBytes)
}

// readStored reads ciphertext.
func (f *file) readStored(p []byte, offset int64) (int, error) {
	if f.readErr != nil {
		return 0, f.readErr
	}
	if offset < 0 {
		return 0, fs.ErrInvalid
	}
	return f.raw.ReadAt(p, offset+HeaderBytes)
}

func (f *file) decrypt(p []byte, offset int64) {
	if len(p) > 0 {
		f.streamAt(offset).XORKeyStream(p, p)
	}
}

// ReadAt implements vfs.File.
func (f *file) ReadAt(p []byte, offset int64) (int, error) {
	n, err := f.readStored(p, offset)
	f.decrypt(p[:n], offset)
	return n, err
}

// Read implements vfs.File.
func (f *file) Read(p []byte) (int, error) {
	n, err := f.ReadAt(p, f.read)
	if f.read += int64(n); n > 0 && errors.Is(err, io.EOF) {
		err = nil
	}
	return n, err
}

// ReadFull is io.ReadFull for a file, encrypted or not, that has just been opened. It also returns
// how much of p precedes the zeros at the end of the stored bytes. Those were probably never
// written, but any one of them may be ciphertext, so they are decrypted too.
func ReadFull(from vfs.File, p []byte) (n, used int, err error) {
	f, encrypted := from.(*file)
	if !encrypted {
		n, err = io.ReadFull(from, p)
	} else if n, err = f.readStored(p, 0); n == len(p) {
		err = nil
	}
	used = len(bytes.TrimRight(p[:n], "\x00"))
	if encrypted {
		f.decrypt(p[:n], 0)
	}
	return n, used, err
}

// Stat implements vfs.File.
func (f *file) Stat() (vfs.FileInfo, error) {
	info, err := f.raw.Stat()
	if err != nil {
		return nil, err
	}
	if errors.Is(f.readErr, io.EOF) { // it may have grown since it was opened
		return fileInfo{info, 0}, nil
	}
	return withoutHeader(info), nil
}

// Preallocate implements vfs.File.
func (f *file) Preallocate(offset, length int64) error {
	return f.raw.Preallocate(offset+HeaderBytes, length)
}

// Prefetch implements vfs.File.
func (f *file) Prefetch(offset, length int64) error {
	return f.raw.Prefetch(offset+HeaderBytes, length)
}

// SyncTo implements vfs.File.
func (f *file) SyncTo(length int64) (fullSync bool, err error) {
	return f.raw.SyncTo(length + HeaderBytes)
}

// Sync implements vfs.File.
func (f *file) Sync() error { return f.raw.Sync() }

// SyncData implements vfs.File.
func (f *file) SyncData() error { return f.raw.SyncData() }

// Close implements vfs.File.
func (f *file) Close() error { return f.raw.Close() }

// Fd implements vfs.File. The descriptor is for advice and allocation, and includes the header.
func (f *file) Fd() uintptr { return f.raw.Fd() }

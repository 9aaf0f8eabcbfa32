package encfs

import (
	"errors"
	"io"
	"io/fs"
	"slices"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// errAppendOnly rejects every way to encrypt an offset twice.
var errAppendOnly = errors.New("an encrypted file can only be appended to, by the handle that created it")

// Wrap returns a file system that encrypts all files, except those directly in root. Without keys,
// it returns raw.
func Wrap(raw vfs.FS, root string, keys Keys) vfs.FS {
	if len(keys) == 0 {
		return raw
	}
	return &encryptingFS{FS: raw, root: raw.PathDir(raw.PathJoin(root, "file")), keys: keys}
}

// Raw undoes Wrap, and reports whether f encrypts.
func Raw(f vfs.FS) (raw vfs.FS, encrypts bool) {
	if e, ok := f.(*encryptingFS); ok {
		return e.FS, true
	}
	return f, false
}

type encryptingFS struct {
	vfs.FS
	root string // cleaned
	keys Keys
}

func (e *encryptingFS) isPlain(name string) bool { return e.PathDir(name) == e.root }

// Unwrap implements vfs.FS.
func (e *encryptingFS) Unwrap() vfs.FS { return e.FS }

// Create implements vfs.FS. It writes the header, but does not sync it.
func (e *encryptingFS) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	raw, err := e.FS.Create(name, c)
	if err != nil || e.isPlain(name) {
		return raw, err
	}
	fileKey := e.keys[0].newFileKey()
	block := e.keys[0].seal(fileKey)
	if _, err := raw.Write(slices.Repeat(block, slots)); err != nil {
		return nil, errors.Join(err, raw.Close(), e.FS.Remove(name))
	}
	f := &file{raw: raw, block: newCipher(fileKey)}
	f.encrypter = f.streamAt(0)
	return f, nil
}

// Open implements vfs.FS. If the header is damaged, reads fail instead of Open.
func (e *encryptingFS) Open(name string, opts ...vfs.OpenOption) (vfs.File, error) {
	raw, err := e.FS.Open(name, opts...)
	if err != nil || e.isPlain(name) {
		return raw, err
	}
	f, err := e.unseal(raw)
	if err != nil {
		return nil, errors.Join(&fs.PathError{Op: "open", Path: name, Err: err}, raw.Close())
	}
	return f, nil
}

func (e *encryptingFS) unseal(raw vfs.File) (vfs.File, error) {
	// The size comes first, because the file's creator may be about to write the header.
	info, err := raw.Stat()
	if err != nil || info.IsDir() {
		return raw, err
	}
	h := header{e.keys.readSlot(raw, 0)}
	if h[0].err != nil {
		h[1] = e.keys.readSlot(raw, 1)
	}
	switch fileKey, err := h.fileKey(); {
	case err == nil:
		return &file{raw: raw, block: newCipher(fileKey)}, nil
	case !errors.Is(err, ErrDamaged):
		return nil, err
	case info.Size() <= HeaderBytes:
		return &file{raw: raw, readErr: io.EOF}, nil
	}
	return &file{raw: raw, readErr: ErrDamaged}, nil
}

// OpenReadWrite implements vfs.FS, for plain files only.
func (e *encryptingFS) OpenReadWrite(
	name string, c vfs.DiskWriteCategory, opts ...vfs.OpenOption,
) (vfs.File, error) {
	if !e.isPlain(name) {
		return nil, &fs.PathError{Op: "open", Path: name, Err: errAppendOnly}
	}
	return e.FS.OpenReadWrite(name, c, opts...)
}

// ReuseForWrite implements vfs.FS. It always fails.
func (e *encryptingFS) ReuseForWrite(name, _ string, _ vfs.DiskWriteCategory) (vfs.File, error) {
	return nil, &fs.PathError{Op: "reuse", Path: name, Err: errAppendOnly}
}

// Stat implements vfs.FS.
func (e *encryptingFS) Stat(name string) (vfs.FileInfo, error) {
	info, err := e.FS.Stat(name)
	if err != nil || info.IsDir() || e.isPlain(name) {
		return info, err
	}
	return withoutHeader(info), nil
}

// fileInfo has the size of a file's contents.
type fileInfo struct {
	vfs.FileInfo
	size int64
}

func withoutHeader(info vfs.FileInfo) fileInfo {
	return fileInfo{info, max(info.Size()-HeaderBytes, 0)}
}

// Size implements vfs.FileInfo.
func (i fileInfo) Size() int64 { return i.size }

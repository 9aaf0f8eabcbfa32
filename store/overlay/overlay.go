// Package overlay provides a copy-on-write view of a directory. Reads go to the real files, and
// all changes stay in memory, so a store can be opened and recovered without changing its
// directory, which may be read-only.
package overlay

import (
	"errors"
	"io"
	"io/fs"
	"maps"
	"os"
	"path"
	"path/filepath"
	"strings"
	"sync"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// FS is the view. It accepts the same paths as the real file system. It is safe for concurrent use.
type FS struct {
	base vfs.FS
	root string
	// mem holds the directory tree, with an empty placeholder for each unchanged file.
	mem *vfs.MemFS

	mu        sync.Mutex
	unchanged map[string]string // real path, by path in mem
}

var _ vfs.FS = (*FS)(nil)

// New returns a view of root that contains the named files and flat directories, if they exist.
func New(base vfs.FS, root string, names ...string) (*FS, error) {
	o := &FS{base: base, root: root, mem: vfs.NewMem(), unchanged: map[string]string{}}
	for _, name := range names {
		if err := o.add(base.PathJoin(root, name)); err != nil {
			return nil, err
		}
	}
	return o, nil
}

// add makes a real file, or a directory and its files, visible.
func (o *FS) add(name string) error {
	info, err := o.base.Stat(name)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case err != nil:
		return err
	case !info.IsDir():
		return o.addFile(name)
	}
	files, err := o.base.List(name)
	if err == nil {
		err = o.mem.MkdirAll(o.inMem(name), 0o755)
	}
	for i := 0; i < len(files) && err == nil; i++ {
		err = o.addFile(o.base.PathJoin(name, files[i]))
	}
	return err
}

func (o *FS) addFile(name string) error {
	f, err := o.mem.Create(o.inMem(name), vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}
	o.unchanged[o.inMem(name)] = name
	return f.Close()
}

// inMem converts a real path to a path in mem. The parents of root all become mem's root.
func (o *FS) inMem(name string) string {
	relative, _ := filepath.Rel(o.root, name) // fails only for paths outside root
	return path.Join("/", filepath.ToSlash(relative))
}

// sourceOf returns the real file that holds the contents of name, if it is unchanged.
func (o *FS) sourceOf(name string) (source string, ok bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	source, ok = o.unchanged[o.inMem(name)]
	return source, ok
}

// detach unlinks name, and everything in it, from the real files, and returns its path in mem.
func (o *FS) detach(name string) string {
	o.mu.Lock()
	defer o.mu.Unlock()
	name = o.inMem(name)
	if _, isFile := o.unchanged[name]; isFile {
		delete(o.unchanged, name)
		return name
	}
	maps.DeleteFunc(o.unchanged, func(p, _ string) bool { return strings.HasPrefix(p, name+"/") })
	return name
}

// Open implements vfs.FS.
func (o *FS) Open(name string, _ ...vfs.OpenOption) (vfs.File, error) {
	source, ok := o.sourceOf(name)
	if !ok {
		return o.mem.Open(o.inMem(name))
	}
	f, err := o.base.Open(source)
	if err != nil {
		return nil, err
	}
	return readOnlyFile{f}, nil
}

// readOnlyFile is a real file. It hides the descriptor and ignores syncs, which a read-only file
// system may reject.
type readOnlyFile struct{ vfs.File }

func (readOnlyFile) Sync() error { return nil }
func (readOnlyFile) Fd() uintptr { return vfs.InvalidFd }

// Stat implements vfs.FS.
func (o *FS) Stat(name string) (vfs.FileInfo, error) {
	if source, ok := o.sourceOf(name); ok {
		return o.base.Stat(source)
	}
	return o.mem.Stat(o.inMem(name))
}

// Create implements vfs.FS.
func (o *FS) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	return o.mem.Create(o.detach(name), c)
}

// OpenReadWrite implements vfs.FS. It first copies an unchanged file into memory.
func (o *FS) OpenReadWrite(
	name string, c vfs.DiskWriteCategory, _ ...vfs.OpenOption,
) (vfs.File, error) {
	if source, ok := o.sourceOf(name); ok {
		if err := vfs.CopyAcrossFS(o.base, source, o.mem, o.inMem(name)); err != nil {
			return nil, err
		}
	}
	return o.mem.OpenReadWrite(o.detach(name), c)
}

// Rename implements vfs.FS.
func (o *FS) Rename(oldname, newname string) error {
	from, to := o.inMem(oldname), o.detach(newname)
	o.mu.Lock()
	defer o.mu.Unlock()
	if err := o.mem.Rename(from, to); err != nil {
		return err
	}
	for p, source := range maps.Clone(o.unchanged) {
		if p == from || strings.HasPrefix(p, from+"/") {
			delete(o.unchanged, p)
			o.unchanged[to+p[len(from):]] = source
		}
	}
	return nil
}

// ReuseForWrite implements vfs.FS.
func (o *FS) ReuseForWrite(oldname, newname string, c vfs.DiskWriteCategory) (vfs.File, error) {
	if err := o.Remove(oldname); err != nil {
		return nil, err
	}
	return o.Create(newname, c)
}

// Link implements vfs.FS. Opening a store creates no links.
func (o *FS) Link(string, string) error { return vfs.ErrUnsupported }

// Remove implements vfs.FS.
func (o *FS) Remove(name string) error { return o.mem.Remove(o.detach(name)) }

// RemoveAll implements vfs.FS.
func (o *FS) RemoveAll(name string) error { return o.mem.RemoveAll(o.detach(name)) }

// Lock implements vfs.FS. It excludes only other users of this view.
func (o *FS) Lock(name string) (io.Closer, error) { return o.mem.Lock(o.detach(name)) }

// OpenDir implements vfs.FS.
func (o *FS) OpenDir(name string) (vfs.File, error) { return o.mem.OpenDir(o.inMem(name)) }

// MkdirAll implements vfs.FS.
func (o *FS) MkdirAll(dir string, perm os.FileMode) error {
	return o.mem.MkdirAll(o.inMem(dir), perm)
}

// List implements vfs.FS.
func (o *FS) List(dir string) ([]string, error) { return o.mem.List(o.inMem(dir)) }

// PathBase implements vfs.FS.
func (o *FS) PathBase(p string) string { return o.base.PathBase(p) }

// PathJoin implements vfs.FS.
func (o *FS) PathJoin(elem ...string) string { return o.base.PathJoin(elem...) }

// PathDir implements vfs.FS.
func (o *FS) PathDir(p string) string { return o.base.PathDir(p) }

// GetDiskUsage implements vfs.FS. The view has no disk.
func (o *FS) GetDiskUsage(string) (vfs.DiskUsage, error) {
	return vfs.DiskUsage{}, vfs.ErrUnsupported
}

// Unwrap implements vfs.FS. It hides the real file system, which must not be written.
func (o *FS) Unwrap() vfs.FS { return nil }

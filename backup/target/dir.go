package target

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/internal/atomicfile"
	"github.com/flotilla-kv/flotilla/internal/readonly"
)

const (
	// tempDir holds the files that are being written. Listings skip it.
	tempDir = ".tmp"
	// staleAge is the age at which a temporary file must belong to a process that has died.
	staleAge = 24 * time.Hour
	// maxDepth bounds a listing, which follows symbolic links.
	maxDepth = 4
)

// Dir is a target in a directory. Only the directory's owner can read the files that it creates.
type Dir struct {
	root   string
	mkdir  sync.Mutex // held from creating a directory until its parent is synced
	sweep  sync.Once
	recent recentNames
}

var _ Target = (*Dir)(nil)

// OpenDir returns the target at a path or a file:// URL. The directory need not exist yet.
func OpenDir(location string) (*Dir, error) {
	first, _, _ := strings.Cut(location, "/")
	switch {
	case location == "":
		return nil, errors.New("the backup location is empty")
	case strings.EqualFold(first, "file:"):
		u, err := url.Parse(location)
		if err != nil || u.User != nil || u.Host != "" && u.Host != "localhost" || u.Path == "" ||
			strings.ContainsAny(location, "?#") {
			return nil, errors.New("invalid file URL: use three slashes and an absolute path, as in file:///var/backups/flotilla, or just the path")
		}
		location = u.Path
	case strings.Contains(first, ":"):
		// The rest is not shown, because it may contain a password.
		scheme, _, _ := strings.Cut(first, ":")
		return nil, fmt.Errorf("unsupported backup location %q: use a directory or s3://bucket/prefix; if this is a directory, begin it with ./", scheme+":...")
	case first == "~": // shells do not expand it in --flag=~/dir, nor does systemd
		home, err := os.UserHomeDir()
		if err != nil {
			return nil, err
		}
		location = home + location[1:]
	}
	root, err := filepath.Abs(location)
	if err != nil {
		return nil, err
	}
	if info, err := os.Stat(root); err == nil && !info.IsDir() {
		return nil, fmt.Errorf("%s is a file, but a backup is a directory", root)
	}
	return &Dir{root: root}, nil
}

// String implements Target.
func (d *Dir) String() string { return d.root }

func (d *Dir) path(name string) string { return filepath.Join(d.root, filepath.FromSlash(name)) }

// Put implements Target. It syncs a temporary file, renames it, and syncs the new parent.
func (d *Dir) Put(ctx context.Context, name string, data []byte) (err error) {
	defer func() { err = readonly.Explain(err) }()
	if err := errors.Join(ctx.Err(), CheckName(name)); err != nil {
		return err
	}
	if err := d.prepare(name); err != nil {
		return err
	}
	d.sweep.Do(d.removeStale)
	f, err := atomicfile.Create(d.path(tempDir), name, 0o600)
	if err != nil {
		return err
	}
	d.inheritOwner(f.Chown)
	_, err = f.Write(data)
	if err = atomicfile.Commit(f, d.path(name), err, os.Rename); err != nil {
		_ = os.Remove(f.Name()) // otherwise removeStale will
		return err
	}
	d.noteRecent(name)
	return nil
}

// prepare creates the directories that a Put needs.
//
// A backup begins with an object at the top level. For any other object, a root that is missing or
// empty means that its file system is not mounted. Writing there would report a backup that
// disappears with the next mount.
func (d *Dir) prepare(name string) error {
	d.mkdir.Lock()
	defer d.mkdir.Unlock()
	if strings.Contains(name, "/") {
		f, err := os.Open(d.root)
		if err == nil {
			_, err = f.Readdirnames(1)
			_ = f.Close() // read-only
		}
		if err == io.EOF || errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("the backup directory %s is missing or empty: check that its file system is mounted", d.root)
		}
	}
	if err := d.makeDirs(d.path(tempDir)); err != nil {
		return err
	}
	return d.makeDirs(d.path(path.Dir(name)))
}

// makeDirs is like os.MkdirAll, but makes the new directories durable.
func (d *Dir) makeDirs(dir string) error {
	parent := filepath.Dir(dir)
	if _, err := os.Stat(dir); !errors.Is(err, fs.ErrNotExist) || parent == dir {
		return err
	}
	if err := d.makeDirs(parent); err != nil {
		return err
	}
	if err := os.Mkdir(dir, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	d.inheritOwner(func(uid, gid int) error { return os.Lchown(dir, uid, gid) })
	err := atomicfile.SyncDir(parent)
	if err != nil {
		_ = os.Remove(dir) // or the next attempt would take it for durable
	}
	return err
}

// removeStale deletes the temporary files of writers that crashed. Failures only waste space.
func (d *Dir) removeStale() {
	entries, _ := os.ReadDir(d.path(tempDir))
	for _, e := range entries {
		//lint:allow clock modification times come from the system clock
		if info, err := e.Info(); err == nil && time.Since(info.ModTime()) > staleAge {
			_ = os.Remove(filepath.Join(d.path(tempDir), e.Name()))
		}
	}
}

// Get implements Target.
func (d *Dir) Get(ctx context.Context, name string, limit int64) ([]byte, error) {
	if err := errors.Join(ctx.Err(), CheckName(name)); err != nil {
		return nil, err
	}
	// Check the type first, because opening a named pipe would block.
	info, err := os.Stat(d.path(name))
	if errors.Is(err, fs.ErrNotExist) || err == nil && !info.Mode().IsRegular() {
		return nil, ErrNotFound
	}
	if err != nil {
		return nil, err
	}
	f, err := os.Open(d.path(name))
	if err != nil {
		return nil, err
	}
	defer f.Close() //nolint:errcheck // read-only
	return ReadSized(f, info.Size(), limit)
}

// Delete implements Target.
func (d *Dir) Delete(ctx context.Context, name string) error {
	if err := errors.Join(ctx.Err(), CheckName(name)); err != nil {
		return err
	}
	err := os.Remove(d.path(name))
	if err == nil || errors.Is(err, fs.ErrNotExist) {
		// Sync in either case: an earlier attempt may have failed after it removed the file.
		err = atomicfile.SyncDir(d.path(path.Dir(name)))
	}
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

// List implements Target. It reads only the directories that can hold a match, and examines only
// the files that it yields. It skips hidden files.
func (d *Dir) List(ctx context.Context, prefix, after string) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		l := dirListing{d, prefix, after, yield}
		if _, err := l.walk(ctx, ""); err != nil {
			yield(Entry{}, err)
		}
	}
}

type dirListing struct {
	dir           *Dir
	prefix, after string
	yield         func(Entry, error) bool
}

// walk yields the matches below parent, which is empty or ends with a slash.
func (l *dirListing) walk(ctx context.Context, parent string) (more bool, err error) {
	names, err := l.children(parent)
	if err != nil {
		return false, err
	}
	for _, name := range names {
		if err := ctx.Err(); err != nil {
			return false, err
		}
		if strings.HasSuffix(name, "/") {
			if more, err := l.walk(ctx, name); !more {
				return false, err
			}
			continue
		}
		switch info, err := os.Stat(l.dir.path(name)); {
		case errors.Is(err, fs.ErrNotExist): // deleted meanwhile
		case err != nil:
			return false, err
		case info.Mode().IsRegular() && !l.yield(Entry{name, info.Size()}, nil):
			return false, nil
		}
	}
	return true, nil
}

// children returns the sorted names in a directory that may match. Those of directories end with a
// slash, which makes them sort like their contents.
func (l *dirListing) children(parent string) (names []string, err error) {
	f, err := os.Open(l.dir.path(parent))
	if errors.Is(err, fs.ErrNotExist) && parent == "" {
		return nil, fmt.Errorf("list %s: %w", l.dir.root, ErrNotFound)
	}
	if err != nil {
		return nil, err
	}
	defer f.Close() //nolint:errcheck // read-only
	for {
		entries, err := f.ReadDir(1024)
		if err == io.EOF {
			slices.Sort(names)
			return names, nil
		}
		if err != nil {
			return nil, err
		}
		for _, e := range entries {
			if name, ok := l.match(parent, e); ok {
				names = append(names, name)
			}
		}
	}
}

func (l *dirListing) match(parent string, e fs.DirEntry) (name string, ok bool) {
	name = parent + e.Name()
	if strings.HasPrefix(e.Name(), ".") || name == "lost+found" {
		return "", false
	}
	isDir := e.IsDir()
	if e.Type()&fs.ModeSymlink != 0 {
		info, err := os.Stat(l.dir.path(name))
		isDir = err == nil && info.IsDir()
	}
	if !isDir {
		return name, strings.HasPrefix(name, l.prefix) && name > l.after
	}
	name += "/"
	return name, strings.Count(name, "/") < maxDepth &&
		(strings.HasPrefix(name, l.prefix) || strings.HasPrefix(l.prefix, name)) &&
		(name > l.after || strings.HasPrefix(l.after, name))
}

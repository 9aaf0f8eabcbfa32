package cli

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"

	"github.com/flotilla-kv/flotilla/internal/atomicfile"
)

// OutFile writes to a temporary file and replaces its target only when the output is complete.
// Only the file's owner may read it, because it holds the cluster's data. A target that is not a
// regular file, such as a pipe or /dev/stdout, is written directly.
type OutFile struct {
	io.Writer
	file   *os.File // nil when writing to stdout
	target string   // path to replace; "" when writing directly
	// copy into the target, because a rename would change its owner
	copyInPlace bool
}

const (
	maxLinks = 40 // the kernel's limit
	private  = 0o600
)

// CreateFile opens a path for writing. "" and "-" mean stdout.
func (a *App) CreateFile(path string) (*OutFile, error) {
	if path == "" || path == "-" {
		return direct(a.Stdout), nil
	}
	info, err := os.Stat(path)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, err
	}
	if own, ok := a.Stdout.(*os.File); ok && info != nil {
		// The path is the file that stdout already points to, as with --out /dev/stdout. Write to
		// it directly, because the shell has it open and would not see a replacement.
		if now, err := own.Stat(); err == nil && os.SameFile(now, info) {
			return direct(own), nil
		}
	}
	target, err := followLinks(path)
	if err != nil {
		return nil, err
	}
	if target == "" || info != nil && !info.Mode().IsRegular() {
		f, err := os.OpenFile(path, os.O_WRONLY|os.O_APPEND, 0)
		return &OutFile{Writer: f, file: f}, err
	}
	if info != nil {
		// Do not replace a read-only file, even if the directory's permissions allow it.
		f, err := os.OpenFile(target, os.O_WRONLY, 0)
		if err != nil {
			return nil, err
		}
		_ = f.Close() // nothing was written
	}
	return createBeside(target, info)
}

// direct writes to stdout. If that is an empty file, the shell has created it for this output.
func direct(stdout io.Writer) *OutFile {
	if f, ok := stdout.(*os.File); ok {
		if info, err := f.Stat(); err == nil && info.Mode().IsRegular() && info.Size() == 0 {
			_ = f.Chmod(private) // fails if another user has opened the file for this process
		}
	}
	return &OutFile{Writer: stdout}
}

// followLinks follows symbolic links and returns the final path, which need not exist. It returns
// "" if the path refers to a file descriptor.
func followLinks(path string) (string, error) {
	for range maxLinks {
		if strings.HasPrefix(path, "/proc/") || strings.HasPrefix(path, "/dev/fd/") {
			return "", nil
		}
		next, err := os.Readlink(path)
		if err != nil {
			return path, nil // not a link, or does not exist yet
		}
		if !filepath.IsAbs(next) {
			next = filepath.Join(filepath.Dir(path), next)
		}
		path = next
	}
	return "", fmt.Errorf("%s: too many symbolic links", path)
}

// createBeside creates the temporary file that will replace target, with the old file's owner.
func createBeside(target string, old os.FileInfo) (*OutFile, error) {
	f, err := atomicfile.Create(filepath.Dir(target), target, private)
	if old != nil && errors.Is(err, os.ErrPermission) {
		// The file is writable but its directory is not, so move will copy the data.
		f, err = atomicfile.Create(os.TempDir(), target, private)
	}
	if err != nil {
		return nil, err
	}
	o := &OutFile{Writer: f, file: f, target: target}
	o.copyInPlace = old != nil && !copyOwner(f, old)
	return o, nil
}

// Finish moves the temporary file into place. If failed is not nil, it removes the file instead.
func (o *OutFile) Finish(failed error) error {
	switch {
	case o.file == nil:
		return failed
	case o.target == "":
		return errors.Join(failed, o.file.Close())
	}
	return atomicfile.AllowWriteOnlyDir(atomicfile.Commit(o.file, o.target, failed, o.move))
}

func (o *OutFile) move(part, target string) error {
	if !o.copyInPlace && os.Rename(part, target) == nil {
		return nil
	}
	// Copy the data instead. This is also the fallback if the rename failed, as it does when the
	// target is a mount point, such as a file mounted into a container.
	if err := copyOver(part, target); err != nil {
		return fmt.Errorf("%w; the complete data is in %s", err, part)
	}
	return os.Remove(part)
}

// copyOver overwrites the contents of one file with those of another.
func copyOver(from, to string) error {
	in, err := os.Open(from)
	if err != nil {
		return err
	}
	defer in.Close() //nolint:errcheck // read-only
	// Only its owner can make the file private. They may share it with a group, but not with all.
	if err := os.Chmod(to, private); err != nil {
		if info, unknown := os.Stat(to); unknown == nil && info.Mode()&0o004 != 0 {
			return fmt.Errorf("every user can read the file, so choose another: %w", err)
		}
	}
	out, err := os.OpenFile(to, os.O_WRONLY|os.O_CREATE|os.O_TRUNC, private)
	if err != nil {
		return err
	}
	if _, err = io.Copy(out, in); err == nil {
		err = out.Sync()
	}
	if err = errors.Join(err, out.Close()); err != nil {
		return fmt.Errorf("%s is incomplete: %w", to, err)
	}
	return nil
}

// Package atomicfile replaces files so that readers see the old contents or the new ones, even
// after a crash. It writes a temporary file, syncs it, renames it, and syncs the directory.
package atomicfile

import (
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"syscall"
)

// maxBaseName leaves room for a suffix within the 255-byte limit of a file name.
const maxBaseName = 200

// errUnreadableDir marks a change that was made, but that may not survive a crash.
var errUnreadableDir = errors.New("a directory must be readable to be synced")

// Create creates a hidden temporary file for path in dir. The umask applies to mode.
func Create(dir, path string, mode os.FileMode) (*os.File, error) {
	base := filepath.Base(path)
	name := "." + base[:min(len(base), maxBaseName)] + "." + rand.Text()[:10] + ".part"
	return os.OpenFile(filepath.Join(dir, name), os.O_WRONLY|os.O_CREATE|os.O_EXCL, mode)
}

// Commit closes a temporary file, and removes it if failed is not nil. Otherwise it durably puts
// the file in place with move, which is usually os.Rename. If move fails, the file remains.
func Commit(f *os.File, path string, failed error, move func(temp, path string) error) error {
	if failed == nil {
		failed = f.Sync()
	}
	if failed = errors.Join(failed, f.Close()); failed != nil {
		return errors.Join(fmt.Errorf("%w; %s is unchanged", failed, path), os.Remove(f.Name()))
	}
	if err := move(f.Name(), path); err != nil {
		return err
	}
	return SyncDir(filepath.Dir(path))
}

// Write gives path the data and exactly the mode, and creates missing directories for the user
// alone. move is os.Rename, or os.Link to fail with os.ErrExist if path exists.
func Write(path string, data []byte, mode os.FileMode, move func(temp, path string) error) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}
	f, err := Create(filepath.Dir(path), path, mode)
	if err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	defer os.Remove(f.Name()) //nolint:errcheck // it is gone after a rename
	_, err = f.Write(data)
	return AllowWriteOnlyDir(Commit(f, path, errors.Join(err, f.Chmod(mode)), move))
}

// Build is for writers that open files themselves. It calls write with the name of an empty private
// file, which then replaces path.
func Build(path string, write func(temp string) error) error {
	f, err := Create(filepath.Dir(path), path, 0o600)
	if err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	temp := f.Name()
	_ = f.Close() // nothing was written
	if err = write(temp); err == nil {
		f, err = os.OpenFile(temp, os.O_WRONLY, 0) // write may have created it again
	}
	if err != nil {
		_ = os.Remove(temp) // write may have removed it
		return err
	}
	err = AllowWriteOnlyDir(Commit(f, path, nil, os.Rename))
	if _, renaming := errors.AsType[*os.LinkError](err); renaming {
		return fmt.Errorf("%w; the complete data is in %s", err, temp)
	}
	return err
}

// SyncDir makes the changes to a directory's entries durable. It does nothing on Windows, where
// that is impossible.
func SyncDir(dir string) error {
	if runtime.GOOS == "windows" {
		return nil
	}
	f, err := os.Open(dir)
	if errors.Is(err, os.ErrPermission) {
		return fmt.Errorf("%w: %w", err, errUnreadableDir)
	} else if err != nil {
		return err
	}
	return errors.Join(ignoreUnsupported(f.Sync()), f.Close())
}

// AllowWriteOnlyDir drops the error of a Commit that only failed to sync an unreadable directory.
// A command's output may go to such a directory, so Write and Build allow it. A backup may not.
func AllowWriteOnlyDir(err error) error {
	if errors.Is(err, errUnreadableDir) {
		return nil
	}
	return err
}

// ignoreUnsupported drops the error of a file system that cannot sync directories, such as some SMB
// and FUSE mounts. Their server decides when a rename is durable.
func ignoreUnsupported(err error) error {
	if errors.Is(err, syscall.EINVAL) || errors.Is(err, errors.ErrUnsupported) {
		return nil
	}
	return err
}

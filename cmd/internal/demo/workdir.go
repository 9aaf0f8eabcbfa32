package demo

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/flotilla-kv/flotilla/internal/humanize"
)

const (
	workdirPrefix = "flotilla-demo-"
	// markerName is the file that identifies a directory as a demo's.
	markerName = ".flotilla-demo"

	// minFreeBytes is the space that a demo needs. The nodes keep their journals short when space
	// is scarce, and reject writes before the disk is full.
	minFreeBytes = 128 << 20
)

// workdir is a demo's temporary directory. The demo holds a lock on it for as long as it lives.
type workdir struct {
	path string
	lock *os.File
}

// tempDirs returns the places for the directory, best first.
func tempDirs() []string {
	if os.Getenv("TMPDIR") != "" {
		return []string{os.TempDir()}
	}
	return []string{os.TempDir(), "/var/tmp"}
}

// newWorkdir removes what killed demos have left in the parents, and creates a directory in the
// first one that has enough space.
func newWorkdir(parents []string) (*workdir, error) {
	for _, parent := range parents {
		removeLeftovers(parent)
	}
	var reasons []string
	for _, parent := range parents {
		w, err := createWorkdir(parent)
		if err == nil {
			return w, nil
		}
		reasons = append(reasons, err.Error())
	}
	return nil, fmt.Errorf("no place for the demo's data: %s: set TMPDIR to a writable directory with %s free",
		strings.Join(reasons, "; "), humanize.Bytes(minFreeBytes))
}

func createWorkdir(parent string) (*workdir, error) {
	parent, err := filepath.Abs(parent)
	if err != nil {
		return nil, err
	}
	free, err := freeBytes(parent)
	switch {
	case err != nil:
		return nil, fmt.Errorf("%s: %w", parent, err)
	case free < minFreeBytes:
		return nil, fmt.Errorf("%s has only %s free", parent, humanize.Bytes(free))
	}
	path, err := os.MkdirTemp(parent, workdirPrefix)
	if err != nil {
		return nil, err
	}
	w := &workdir{path: path}
	// The marker is written under the lock, so no other demo can take a new directory for a
	// leftover.
	if w.lock, err = os.Open(path); err == nil {
		err = tryLock(w.lock)
	}
	if err == nil {
		err = os.WriteFile(filepath.Join(path, markerName), nil, 0o600)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("%s: %w", path, err), w.remove())
	}
	return w, nil
}

// removeLeftovers removes the directories of dead demos. Others can write to parent, so it takes
// only real directories that belong to this user, contain the marker, and are not locked.
func removeLeftovers(parent string) {
	entries, _ := os.ReadDir(parent) // an unusable parent is reported when it is needed
	for _, e := range entries {
		if !strings.HasPrefix(e.Name(), workdirPrefix) {
			continue
		}
		w := &workdir{path: filepath.Join(parent, e.Name())}
		info, err := os.Lstat(w.path)
		if err != nil || !info.IsDir() || !isOwn(info) {
			continue
		}
		if _, err := os.Lstat(filepath.Join(w.path, markerName)); err != nil {
			continue
		}
		if w.lock, err = os.Open(w.path); err != nil {
			continue
		}
		if tryLock(w.lock) != nil {
			_ = w.lock.Close()
			continue
		}
		_ = w.remove() // the next demo tries again
	}
}

// remove deletes the directory and releases the lock. The marker goes last, so that the next demo
// can finish an interrupted removal.
func (w *workdir) remove() error {
	defer w.lock.Close()
	entries, err := os.ReadDir(w.path)
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	for _, e := range entries {
		if e.Name() != markerName {
			err = errors.Join(err, os.RemoveAll(filepath.Join(w.path, e.Name())))
		}
	}
	if err != nil {
		return err
	}
	return os.RemoveAll(w.path)
}

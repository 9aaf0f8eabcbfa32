package diskfull

import (
	"errors"
	"syscall"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// A lack of file descriptors is handled like a full disk. Neither Pebble nor the journal can
// continue after a failed open, but such an open has changed nothing, so it can be repeated until
// it succeeds.

// OutOfFiles reports whether err means that the process or the system has no free file descriptor.
func OutOfFiles(err error) bool {
	return errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE)
}

// WaitForFiles sets whether opens wait for a file descriptor. At first they fail, so that a store
// that cannot start reports why.
func (w *Waiter) WaitForFiles(wait bool) { w.waitsForFiles.Store(wait) }

// WaitingForFiles reports whether an open is waiting for a file descriptor. It is lock-free.
func (w *Waiter) WaitingForFiles() bool { return w.opening.Load() > 0 }

// withDescriptor repeats an operation for as long as it finds no free file descriptor.
func withDescriptor[T any](w *Waiter, do func() (T, error)) (T, error) {
	result, err := do()
	if !OutOfFiles(err) || !w.waitsForFiles.Load() {
		return result, err
	}
	if w.opening.Add(1) == 1 {
		w.logger.Error("too many open files, so the store is blocked: raise the open file limit (prlimit --nofile, or fs.file-max); no restart is needed",
			"dir", w.dir, "error", err)
	}
	for pause := minBackoff; OutOfFiles(err) && w.waitsForFiles.Load() && w.Sleep(pause); {
		result, err = do()
		pause = min(2*pause, maxBackoff)
	}
	if w.opening.Add(-1) == 0 && err == nil {
		w.logger.Info("the store can open files again", "dir", w.dir)
	}
	return result, err
}

// Open opens a file for reading, waiting for a file descriptor.
func (f waitingFS) Open(name string, opts ...vfs.OpenOption) (vfs.File, error) {
	return withDescriptor(f.w, func() (vfs.File, error) { return f.FS.Open(name, opts...) })
}

// OpenDir opens a directory for syncing, waiting for a file descriptor.
func (f waitingFS) OpenDir(name string) (vfs.File, error) {
	return withDescriptor(f.w, func() (vfs.File, error) { return f.FS.OpenDir(name) })
}

// List lists a directory, waiting for a file descriptor.
func (f waitingFS) List(dir string) ([]string, error) {
	return withDescriptor(f.w, func() ([]string, error) { return f.FS.List(dir) })
}

// RemoveAll removes a file or a directory tree, waiting for a file descriptor.
func (f waitingFS) RemoveAll(name string) error {
	_, err := withDescriptor(f.w, func() (any, error) { return nil, f.FS.RemoveAll(name) })
	return err
}

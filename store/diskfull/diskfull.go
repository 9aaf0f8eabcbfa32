// Package diskfull wraps a file system so that writes wait for space, and opens for a file
// descriptor, instead of failing.
//
// Pebble cannot handle a full disk. If a write to its log or MANIFEST hits a full disk, the
// process exits and cannot restart, because starting also writes. If a flush hits a full disk,
// Pebble retries in a tight loop that occupies a whole core (v2.1.7, compaction.go, DB.flush:
// "count consecutive flush errors and backoff").
//
// Pebble therefore never sees this error. A write that hits a full disk first deletes the reserve
// file, and then retries with backoff until it succeeds. To Pebble and the layers above it, the
// disk appears to hang, which they already handle: nothing is acknowledged, leadership moves to
// nodes whose syncs complete, reads continue, and writes resume automatically once there is space.
//
// A failed fsync is always returned, whatever the cause: it is unknown what was lost, so there is
// nothing to retry. (ext4 and XFS have reserved the blocks by then, even with delayed allocation.)
package diskfull

import (
	"errors"
	"log/slog"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
)

const (
	minBackoff = 50 * time.Millisecond // doubled after each attempt
	maxBackoff = time.Second
	// logInterval is how often the Waiter logs that writes are still blocked.
	logInterval = time.Minute
)

// Waiter blocks writes until the disk has space. It is safe for concurrent use.
type Waiter struct {
	logger   *slog.Logger
	dir      string
	release  func() bool // see New
	failFast atomic.Bool // see SetFailFast
	refused  atomic.Bool // see RefuseWrites
	waiting  atomic.Int64
	stop     chan struct{} // closed by Stop
	stopOnce sync.Once

	waitsForFiles atomic.Bool  // see WaitForFiles
	opening       atomic.Int64 // opens that are waiting

	mu         sync.Mutex
	lastLogged time.Time // when blocked writes were last logged
}

// New returns a Waiter for the disk that holds dir. When a write hits a full disk, the Waiter
// first calls release, which frees any reserved space and reports whether there was some.
func New(logger *slog.Logger, dir string, release func() bool) *Waiter {
	return &Waiter{logger: logger, dir: dir, release: release, stop: make(chan struct{})}
}

// Wrap returns a view of fs whose writes wait for space.
func (w *Waiter) Wrap(fs vfs.FS) vfs.FS { return waitingFS{fs, w} }

// SetFailFast sets whether writes that hit a full disk fail instead of waiting.
func (w *Waiter) SetFailFast(on bool) { w.failFast.Store(on) }

// RefuseWrites makes all later writes fail. The store calls it if the journal cannot be synced, so
// that no table gets ahead of the journal.
func (w *Waiter) RefuseWrites() { w.refused.Store(true) }

// Waiting reports whether a write is waiting for space. It is lock-free.
func (w *Waiter) Waiting() bool { return w.waiting.Load() > 0 }

// Stopped reports whether Stop was called.
func (w *Waiter) Stopped() bool {
	select {
	case <-w.stop:
		return true
	default:
		return false
	}
}

// Stop ends all waiting. From then on, writes that hit a full disk fail.
func (w *Waiter) Stop() { w.stopOnce.Do(func() { close(w.stop) }) }

var errRefused = errors.New("the journal could not be written")

func noSpace(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}

// retry repeats an operation for as long as it hits a full disk. It returns other errors
// immediately.
func (w *Waiter) retry(do func() error) error {
	if w.refused.Load() {
		return errRefused
	}
	err := do()
	if err == nil || !noSpace(err) || w.failFast.Load() {
		return err
	}
	w.waiting.Add(1)
	defer w.waiting.Add(-1)
	for pause := minBackoff; noSpace(err); pause = min(2*pause, maxBackoff) {
		if !w.release() && !w.pause(pause, err) {
			return err
		}
		err = do()
	}
	if err == nil {
		w.log(nil)
	}
	return err
}

// pause logs the cause and sleeps. It returns false if the Waiter was stopped.
func (w *Waiter) pause(d time.Duration, cause error) bool {
	w.log(cause)
	return w.Sleep(d)
}

// Sleep waits for d. It returns false if the Waiter was stopped.
func (w *Waiter) Sleep(d time.Duration) bool {
	timer := time.NewTimer(d) //lint:allow clock backoff between tries to use a full or failing disk
	defer timer.Stop()
	select {
	case <-w.stop:
		return false
	case <-timer.C:
		return true
	}
}

// log periodically reports that writes are blocked, and reports once when they resume.
func (w *Waiter) log(cause error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	now := time.Now() //lint:allow clock paces a line of the log
	switch {
	case cause != nil && now.Sub(w.lastLogged) >= logInterval:
		w.lastLogged = now
		w.logger.Error("the disk is full and writes are blocked: free some space or grow the file system; no restart is needed",
			"dir", w.dir, "error", cause)
	case cause == nil && !w.lastLogged.IsZero():
		w.lastLogged = time.Time{}
		w.logger.Info("the disk has space again; writes have resumed", "dir", w.dir)
	}
}

// waitingFS is a file system whose writes wait for space.
type waitingFS struct {
	vfs.FS
	w *Waiter
}

// Unwrap returns the underlying file system.
func (f waitingFS) Unwrap() vfs.FS { return f.FS }

func (f waitingFS) open(do func() (vfs.File, error)) (file vfs.File, err error) {
	err = f.w.retry(func() (err error) {
		file, err = withDescriptor(f.w, do)
		return err
	})
	if err != nil {
		return nil, err
	}
	return &waitingFile{file, f.w}, nil
}

// Create creates a file, waiting for space if the disk is full.
func (f waitingFS) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	return f.open(func() (vfs.File, error) { return f.FS.Create(name, c) })
}

// OpenReadWrite opens a file for reading and writing, waiting for space if the disk is full.
func (f waitingFS) OpenReadWrite(
	name string, c vfs.DiskWriteCategory, opts ...vfs.OpenOption,
) (vfs.File, error) {
	return f.open(func() (vfs.File, error) { return f.FS.OpenReadWrite(name, c, opts...) })
}

// Link creates a hard link, waiting for space if the disk is full.
func (f waitingFS) Link(oldname, newname string) error {
	return f.w.retry(func() error { return f.FS.Link(oldname, newname) })
}

// Rename renames a file, waiting for space if the disk is full.
func (f waitingFS) Rename(oldname, newname string) error {
	return f.w.retry(func() error { return f.FS.Rename(oldname, newname) })
}

// MkdirAll creates a directory and its parents, waiting for space if the disk is full.
func (f waitingFS) MkdirAll(dir string, perm os.FileMode) error {
	return f.w.retry(func() error { return f.FS.MkdirAll(dir, perm) })
}

// waitingFile is a file whose writes wait for space.
type waitingFile struct {
	vfs.File
	w *Waiter
}

// Write writes all of b unless it fails for a reason other than space. After a partial write it
// resumes where it stopped.
func (f *waitingFile) Write(b []byte) (written int, err error) {
	err = f.w.retry(func() error {
		n, err := f.File.Write(b[written:])
		written += n
		return err
	})
	return written, err
}

// WriteAt is like Write, at an offset.
func (f *waitingFile) WriteAt(b []byte, offset int64) (written int, err error) {
	err = f.w.retry(func() error {
		n, err := f.File.WriteAt(b[written:], offset+int64(written))
		written += n
		return err
	})
	return written, err
}

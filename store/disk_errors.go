package store

import (
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"syscall"

	"github.com/cockroachdb/pebble/v2"

	"github.com/flotilla-kv/flotilla/store/encfs"
	"github.com/flotilla-kv/flotilla/store/wal"
)

// Remedies for disk errors.
const (
	remedyCorrupt = remedyRebuild
	remedyDevice  = "check the disk and the kernel log (dmesg); if the error persists after a reboot, " +
		remedyCorrupt
	remedySpace    = "free space on the file system, or in the pool of a thin-provisioned volume"
	remedyReadOnly = "the file system is read-only, often after a disk error: check the kernel log (dmesg), repair it and mount it read-write"
)

// errChecksum means that a journal entry was read successfully but differs from what was written.
var errChecksum = errors.New("checksum mismatch")

// fileError is a failed read of one of the store's files.
type fileError struct {
	path string
	err  error
}

// Error states whether the file is corrupt or unreadable, and why.
func (e *fileError) Error() string {
	cause := e.err
	if p, ok := errors.AsType[*fs.PathError](cause); ok {
		cause = p.Err // the message already names the path
	}
	text := firstLine(cause)
	if isCorruption(e.err) {
		return fmt.Sprintf("%s is corrupt (%s)", e.path, text)
	}
	return fmt.Sprintf("%s cannot be read (%s)", e.path, text)
}

// firstLine returns the first line of an error, without the placeholder that Pebble prints for the
// number of a table that was opened directly.
func firstLine(err error) string {
	line, _, _ := strings.Cut(err.Error(), "\n")
	return strings.TrimPrefix(line, "pebble: file 000000: ")
}

// Unwrap returns the cause.
func (e *fileError) Unwrap() error { return e.err }

func isCorruption(err error) bool {
	return errors.Is(err, errChecksum) || errors.Is(err, wal.ErrDamaged) ||
		errors.Is(err, encfs.ErrDamaged) || pebble.IsCorruptionError(err)
}

// fromSystem reports whether err includes an error from the operating system, other than a missing
// file. It examines every branch of a joined error.
func fromSystem(err error) bool {
	switch e := err.(type) {
	case syscall.Errno:
		return e != syscall.ENOENT
	case interface{ Unwrap() error }:
		return fromSystem(e.Unwrap())
	case interface{ Unwrap() []error }:
		return slices.ContainsFunc(e.Unwrap(), fromSystem)
	}
	return false
}

// asFileError returns the failed read that caused err, or nil.
func asFileError(err error) *fileError {
	if e, ok := errors.AsType[*fileError](err); ok {
		return e
	}
	if info := pebble.ExtractDataCorruptionInfo(err); info != nil {
		return &fileError{info.Path, info.Details}
	}
	return nil
}

// remedyFor returns what an administrator should do about err. It returns "" if neither the disk
// nor the operating system caused the error.
func remedyFor(err error) string {
	errno, _ := errors.AsType[syscall.Errno](err)
	switch errno {
	case syscall.ENOSPC, syscall.EDQUOT:
		return remedySpace
	case syscall.EROFS:
		return remedyReadOnly
	case syscall.EMFILE, syscall.ENFILE:
		return "raise the open file limit"
	case syscall.EFBIG:
		return "raise the file size limit (ulimit -f) and restart the node"
	case syscall.EIO, syscall.ENXIO, syscall.ENODEV, syscall.EBADMSG, syscall.ESTALE:
		return remedyDevice
	}
	switch {
	case errors.Is(err, fs.ErrPermission):
		return "make the user that runs the node the owner of the directory and its contents"
	case isCorruption(err):
		return remedyCorrupt
	case asFileError(err) != nil:
		return remedyDevice
	}
	return ""
}

// IsDiskError reports whether a store error was caused by the disk or the operating system, rather
// than by a bug or a bad request. If so, another node may succeed.
func IsDiskError(err error) bool { return remedyFor(err) != "" }

// Explain returns a disk error as one line with the cause and the remedy. It returns other errors
// unchanged.
func Explain(err error) error {
	if !IsDiskError(err) {
		return err
	}
	return explainedError{err}
}

type explainedError struct{ err error }

// Error returns the cause and the remedy.
func (e explainedError) Error() string { return causeOf(e.err) + ": " + remedyFor(e.err) }

// Unwrap returns the cause.
func (e explainedError) Unwrap() error { return e.err }

// causeOf describes an error in one line. For a failed read it omits the context added by wrapping
// errors.
func causeOf(err error) string {
	if e := asFileError(err); e != nil {
		return e.Error()
	}
	return strings.Join(strings.Fields(err.Error()), " ")
}

// syncFailed stops the node after the journal could not be written or synced. It does not return.
func (s *Store) syncFailed(err error) {
	remedy := remedyFor(err)
	if remedy == "" {
		remedy = remedyDevice
	}
	s.fatal(fmt.Sprintf("log sync failed: %s: no acknowledged write is lost, and it is safe to restart the node: %s",
		causeOf(err), remedy))
}

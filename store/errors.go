package store

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"syscall"
)

// Errors returned by Open. The actual error wraps one of them and names the directory and the
// remedy in one line.
var (
	// ErrNoStore means that there is no store and Options.Create was not set.
	ErrNoStore = errors.New("no store found")
	// ErrLocked means that another process, or another Open, is using the directory.
	ErrLocked = errors.New("in use by another process")
	// ErrRolledBack means that the store has lost writes that it had made durable.
	ErrRolledBack = errors.New("store has lost durable data")
	// ErrUnreadable means that files cannot be read because of permissions or damage.
	ErrUnreadable = errors.New("store cannot be read")
	// ErrNewerVersion means that the cluster version is newer than this binary, so the store may
	// use unknown formats.
	ErrNewerVersion = errors.New("this binary is too old for the cluster version")
	// ErrWrongKey means that a store key is missing, or was given for a plain store.
	ErrWrongKey = errors.New("wrong or missing store key")
)

// Identity and peer errors.
var (
	// ErrJoined means that the store already belongs to another cluster or node.
	ErrJoined = errors.New("store already belongs to a node")
	// ErrBoundFinalized means that FinalizeBound was called: this incarnation's clock has stopped.
	ErrBoundFinalized = errors.New("clock bound cannot change after the clock has stopped")
	// ErrEarlierIncarnation means that a peer's incarnation number went down: its store was rolled
	// back or replaced.
	ErrEarlierIncarnation = errors.New("peer reports an earlier incarnation than before")
	// ErrCopiedStore means that two processes are running the same incarnation of one node.
	ErrCopiedStore = errors.New("peer reports a different nonce for the same incarnation")
	// ErrDiskRollback means that a peer's store lacks writes that the peer had acknowledged.
	ErrDiskRollback = errors.New("peer's disk was rolled back")
)

// Replica, log and snapshot errors.
var (
	// ErrNoReplica means that the store has no such replica.
	ErrNoReplica = errors.New("no such replica in this store")
	// ErrInitialized means that a group's log has already advanced past its initial index.
	ErrInitialized = errors.New("log is already initialized")
	// ErrBadPayload means that an encoded batch is malformed or writes outside the replicated key
	// space. The target batch is unchanged.
	ErrBadPayload = errors.New("malformed write payload")
	// ErrBadSnapshot means that a received snapshot is damaged or malformed.
	ErrBadSnapshot = errors.New("damaged or malformed snapshot")
	// ErrTombstone means that the replica ID was permanently removed.
	ErrTombstone = errors.New("replica was permanently removed")
)

// remedyRebuild is the remedy for a store that cannot be trusted.
const remedyRebuild = "if other nodes have replicas of its ranges, move the directory away and let this machine join as a new node; if not, keep the directory, export what is readable, and restore the rest from a backup"

const remedyNewer = "run the binary that last used this store, or a newer one; the data is intact"

// openFailure is an error from Open.
type openFailure struct {
	dir            string
	kind           error
	detail, remedy string
	corrupt        bool // see Corrupt
}

// Error returns one line with the directory, the cause and the remedy.
func (e *openFailure) Error() string {
	return fmt.Sprintf("open store %q: %v: %s: %s", e.dir, e.kind, e.detail, e.remedy)
}

// Unwrap returns the kind of error.
func (e *openFailure) Unwrap() error { return e.kind }

// openError builds the error that Open returns. The store counts as corrupt if rebuilding it is
// the only remedy.
func openError(dir string, kind error, detail, remedy string) error {
	return newOpenFailure(dir, kind, detail, remedy)
}

func newOpenFailure(dir string, kind error, detail, remedy string) *openFailure {
	line := strings.Join(strings.Fields(detail), " ")
	return &openFailure{dir, kind, line, remedy, remedy == remedyRebuild && !namesErrno(line)}
}

// namesErrno reports whether a message quotes an error of the disk or the operating system. A
// panic or a library may have reduced such an error to text.
func namesErrno(text string) bool {
	return slices.ContainsFunc([]syscall.Errno{
		syscall.EIO, syscall.EACCES, syscall.EPERM, syscall.ENOSPC, syscall.EDQUOT, syscall.EROFS,
		syscall.EMFILE, syscall.ENFILE, syscall.ENOMEM, syscall.ENXIO, syscall.ENODEV,
		syscall.ESTALE,
	}, func(e syscall.Errno) bool { return strings.Contains(text, e.Error()) })
}

// unreadable is openError for a file error. The given remedy is used unless the cause has a more
// specific one.
func unreadable(dir string, err error, remedy string) error {
	e := newOpenFailure(dir, ErrUnreadable, causeOf(err), cmp.Or(remedyFor(err), remedy))
	e.corrupt = e.corrupt && !fromSystem(err)
	return e
}

// Corrupt reports whether an error from Open or from a read means that the store's files have the
// wrong contents or have lost data, and returns the cause without a remedy. It returns false for
// anything that a new store would not fix: permissions, a full disk, I/O errors, a newer format, or
// files that belong to different stores.
func Corrupt(err error) (cause string, ok bool) {
	if e, ok := errors.AsType[*openFailure](err); ok {
		return e.detail, e.corrupt
	}
	if !isCorruption(err) || fromSystem(err) {
		return "", false
	}
	return causeOf(err), true
}

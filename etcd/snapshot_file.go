package etcd

import (
	"context"
	"errors"
	"fmt"
	"os"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/server/membudget"
)

// snapshotFile is the temporary file in which a snapshot is built. bbolt maps its file, so it
// cannot write through the store's encryption. An encrypted node therefore builds the file in
// memory, which counts against the budget for calls.
type snapshotFile struct {
	*os.File
	path string // at which bbolt opens the file

	// These are set if the file is in memory.
	claim   *membudget.Claim
	offHeap func(delta int64)
}

// newSnapshotFile returns an empty file for a keyspace of the given size. The caller must close it.
func (s *Server) newSnapshotFile(ctx context.Context, size int64) (f *snapshotFile, err error) {
	f = &snapshotFile{}
	if s.cfg.Encrypted {
		if f.File, f.path, err = createMemoryFile(); err != nil {
			return nil, refuseSnapshot(err.Error())
		}
		f.claim, f.offHeap = s.newClaim(ctx), s.cfg.OnOffHeap
		return f, nil
	}
	if f.path, err = s.cfg.Scratch(size); err != nil {
		return nil, status.Error(codes.ResourceExhausted, "etcdserver: "+err.Error())
	}
	if f.File, err = os.OpenFile(f.path, os.O_RDWR|os.O_CREATE|os.O_TRUNC, 0o600); err != nil {
		return nil, internalError(err.Error())
	}
	return f, nil
}

func refuseSnapshot(cause string) error {
	return status.Errorf(codes.ResourceExhausted,
		"etcdserver: this node is encrypted, and builds snapshots in memory, but %s: use flotilla etcd export, which writes the file on the client", cause)
}

// reserve claims the memory that the file has, and will need for a further n bytes of data.
func (f *snapshotFile) reserve(ctx context.Context, n int) error {
	if f.claim == nil {
		return nil
	}
	allocated, err := allocatedBytes(f.File)
	if err != nil {
		return internalError(err.Error())
	}
	more := allocated + FileRatio*n - f.claim.Held()
	if more <= 0 {
		return nil
	}
	switch err := f.claim.Grow(ctx, more); {
	case errors.Is(err, membudget.ErrTooLarge):
		limit := f.claim.Conn().Budget().Largest()
		return refuseSnapshot(fmt.Sprintf("this one exceeds its limit of %d MiB", limit>>20))
	case err != nil:
		return refuseSnapshot("has too little to spare at present")
	}
	f.noteOffHeap(more)
	return nil
}

func (f *snapshotFile) noteOffHeap(delta int) {
	if f.offHeap != nil {
		f.offHeap(int64(delta))
	}
}

// unlink makes a file on disk disappear once it is closed, even if this process crashes.
func (f *snapshotFile) unlink() {
	if f.claim == nil {
		_ = os.Remove(f.path) // the store deletes leftovers when it opens
	}
}

func (f *snapshotFile) close() {
	f.unlink()
	_ = f.Close() // the contents are discarded
	if f.claim != nil {
		f.noteOffHeap(-f.claim.Held())
		f.claim.Release()
	}
}

package store

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

func TestTablesAreWrittenInLargePieces(t *testing.T) {
	t.Parallel()
	var writes atomic.Int64
	s := mustOpen(t, testOptions(errorfs.Wrap(vfs.NewMem(), errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind == errorfs.OpFileWrite && strings.HasSuffix(op.Path, tableSuffix) {
			writes.Add(1)
		}
		return nil
	}))))
	defer func() { must(t, s.Close()) }()
	flushRandomValues(t, s, 1, 4<<10)
	const blocks = 4 << 20 / blockBytes
	if n := writes.Load(); n == 0 || n > blocks/2 {
		t.Errorf("%d blocks took %d writes", blocks, n)
	}
}

// recordingFile counts the bytes that were written before its last sync or Close.
type recordingFile struct {
	vfs.File
	written, synced int
	writeErr        error // returned once
}

func (f *recordingFile) Write(p []byte) (int, error) {
	if err := f.writeErr; err != nil {
		f.writeErr = nil
		return 0, err
	}
	f.written += len(p)
	return len(p), nil
}

func (f *recordingFile) Sync() error                { f.synced = f.written; return nil }
func (f *recordingFile) SyncData() error            { return f.Sync() }
func (f *recordingFile) SyncTo(int64) (bool, error) { return true, f.Sync() }
func (f *recordingFile) Close() error               { return f.Sync() }

func TestABufferedTableNeverReportsUnwrittenBytesAsDurable(t *testing.T) {
	t.Parallel()
	for name, finish := range map[string]func(vfs.File) error{
		"Sync": vfs.File.Sync, "SyncData": vfs.File.SyncData, "Close": vfs.File.Close,
	} {
		for _, writeErr := range []error{nil, syscall.EIO} {
			disk := &recordingFile{writeErr: writeErr}
			f := newBufferedTable(disk)
			n, err := f.Write(make([]byte, 100))
			must(t, err)
			if full, _ := f.SyncTo(1); full && disk.synced != n {
				t.Errorf("SyncTo reports a full sync of %d of %d bytes", disk.synced, n)
			}
			for range 2 { // an error must persist after the disk has recovered
				if err := finish(f); !errors.Is(err, writeErr) || err == nil && disk.synced != n {
					t.Errorf("%s covered %d of %d bytes and returned %v, want %v", name, disk.synced, n, err, writeErr)
				}
			}
		}
	}
}

func flushRandomValues(t *testing.T, s *Store, ts hlc.Timestamp, size int) {
	commitRandomValues(t, s, ts, size)
	must(t, s.Flush())
}

func commitRandomValues(t *testing.T, s *Store, ts hlc.Timestamp, size int) {
	value, random := make([]byte, size), rand.NewChaCha8([32]byte{})
	for i := range 1024 {
		_, _ = random.Read(value) // incompressible; never fails
		b := s.NewBatch()
		key := mvcc.AppendKey(nil, fmt.Appendf([]byte{kv.UserPrefix}, "%04d", i), ts)
		must(t, b.Pebble().Set(key, value, nil))
		must(t, s.CommitNoSync(b))
		b.Close()
	}
}

package store

import (
	"bufio"
	"errors"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// tableWriteBytes is the size of the writes to a new table. Pebble's own buffer has 4 KiB, so it
// makes one or two unaligned system calls per block. Large, aligned writes let the kernel cache the
// file in large folios, and take a third less CPU time. Even larger ones gain little.
const tableWriteBytes = 256 << 10

// bufferedTable buffers the writes to a new table. Pebble writes a table sequentially, and syncs
// and closes it before it reads the table or adds it to the MANIFEST. A failed write also fails
// every later sync, because bufio.Writer keeps its first error.
type bufferedTable struct {
	vfs.File
	buffer *bufio.Writer
}

func newBufferedTable(f vfs.File) vfs.File {
	return bufferedTable{f, bufio.NewWriterSize(f, tableWriteBytes)}
}

// Write implements vfs.File.
func (w bufferedTable) Write(p []byte) (int, error) { return w.buffer.Write(p) }

// Sync implements vfs.File.
func (w bufferedTable) Sync() error {
	if err := w.buffer.Flush(); err != nil {
		return err
	}
	return w.File.Sync()
}

// SyncData implements vfs.File.
func (w bufferedTable) SyncData() error {
	if err := w.buffer.Flush(); err != nil {
		return err
	}
	return w.File.SyncData()
}

// SyncTo starts writeback. It leaves the buffer alone, which keeps later writes aligned, and so it
// must never report a full sync.
func (w bufferedTable) SyncTo(length int64) (fullSync bool, err error) {
	_, err = w.File.SyncTo(length)
	return false, err
}

// Close implements vfs.File.
func (w bufferedTable) Close() error { return errors.Join(w.buffer.Flush(), w.File.Close()) }

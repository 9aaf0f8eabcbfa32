package store

import (
	"context"
	"io"
	"sync/atomic"

	"github.com/cockroachdb/crlib/fifo"
)

const (
	// smallBlockBytes is the size on disk up to which a block may wait without a slot. All such
	// blocks together may take this much for each slot.
	smallBlockBytes = 2 << 20
	// maxFooterBytes bounds a table's footer, which is the only part that Pebble reads without a
	// slot (v2.1.7, sstable/table.go, readFooter).
	maxFooterBytes = 64
	// spareSlots are always taken, because the semaphore panics if its count falls below zero. If
	// Pebble reads anything else without a slot, the limit is merely higher for that time.
	spareSlots = 1 << 30
)

// blockLoads bounds the memory of the blocks that are being loaded.
//
// Pebble takes one slot of a semaphore before it allocates, reads and decompresses a block of any
// size (sstable/block, Reader.doRead). The slots must therefore be few enough for the largest
// blocks, which is too few to keep a disk busy with small ones. The file system learns the size,
// but only after the allocation, so it cannot replace the semaphore. Instead, a small block gives
// up its slot while it waits for the disk, and counts with its real size. It needs a slot again to
// be decompressed, which can make it 21 times as large.
//
// This cannot deadlock, because the holder of a slot waits only for the disk.
type blockLoads struct {
	slots     *fifo.Semaphore
	freeBytes atomic.Int64 // for blocks without a slot
}

func newBlockLoads(slots int64) *blockLoads {
	if slots <= 0 {
		return nil
	}
	l := &blockLoads{slots: fifo.NewSemaphore(slots + spareSlots)}
	l.slots.TryAcquire(spareSlots)
	l.freeBytes.Store(slots * smallBlockBytes)
	return l
}

// readAt reads from a table on behalf of Pebble. A nil receiver has no limit.
func (l *blockLoads) readAt(table io.ReaderAt, p []byte, offset int64) (int, error) {
	size := int64(len(p))
	if l == nil || size <= maxFooterBytes || size > smallBlockBytes {
		return table.ReadAt(p, offset)
	}
	defer l.freeBytes.Add(size)
	if l.freeBytes.Add(-size) >= 0 {
		l.slots.Release(1)
		defer func() { _ = l.slots.Acquire(context.Background(), 1) }() // cannot fail
	}
	return table.ReadAt(p, offset)
}

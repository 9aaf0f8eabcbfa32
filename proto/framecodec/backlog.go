package framecodec

import "sync/atomic"

// Backlog is a view of Buffers for one stream, which counts the frames that gRPC has not written
// yet. Each buffer must be sent, with the Backlog as its Raw.Pool. It is safe for concurrent use.
type Backlog struct{ frames atomic.Int32 }

// Get implements mem.BufferPool.
func (b *Backlog) Get(length int) *[]byte {
	b.frames.Add(1)
	return buffers.Get(length)
}

// Put implements mem.BufferPool.
func (b *Backlog) Put(buffer *[]byte) {
	buffers.Put(buffer)
	b.frames.Add(-1)
}

// Empty reports whether the next SendMsg will return without waiting, whatever its size. gRPC makes
// a sender wait only while the stream's earlier messages are unwritten (writeQuota in its package
// transport), and returns a buffer to its pool only after it has been written or dropped.
func (b *Backlog) Empty() bool { return b.frames.Load() == 0 }

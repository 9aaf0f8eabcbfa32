package framecodec

import (
	"math/bits"
	"sync"

	"google.golang.org/grpc/mem"
)

// Pooled buffer sizes are powers of two. gRPC does not return smaller buffers to their pool, which
// Backlog relies on, and larger ones are too rare to keep.
const (
	minBufferBits = 11
	maxBufferBits = 23
)

// Buffers returns the pool for outgoing frames. gRPC's own pool has no size class between 32 KiB
// and 1 MiB and clears each buffer, so most of the cost of sending a 33 KB frame would be clearing
// a megabyte. These buffers are not cleared: the caller must overwrite every byte that it sends.
func Buffers() mem.BufferPool { return &buffers }

//lint:allow package-var a buffer pool shared by all connections, like gRPC's own
var buffers bufferPool

// bufferPool has one pool for each size.
type bufferPool [maxBufferBits - minBufferBits + 1]sync.Pool

// Get implements mem.BufferPool.
func (p *bufferPool) Get(length int) *[]byte {
	size := max(bits.Len(uint(max(length, 1)-1)), minBufferBits)
	if size > maxBufferBits {
		b := make([]byte, length)
		return &b
	}
	if b, ok := p[size-minBufferBits].Get().(*[]byte); ok {
		*b = (*b)[:length]
		return b
	}
	b := make([]byte, length, 1<<size)
	return &b
}

// Put implements mem.BufferPool. A buffer that was grown or resliced goes to the largest size class
// that it can serve.
func (p *bufferPool) Put(b *[]byte) {
	size := bits.Len(uint(cap(*b))) - 1
	if size >= minBufferBits && size <= maxBufferBits {
		p[size-minBufferBits].Put(b)
	}
}

package membudget

import (
	"runtime"

	"google.golang.org/grpc/mem"

	"github.com/flotilla-kv/flotilla/proto/framecodec"
)

// Hold keeps an encoded message reserved until gRPC has written or dropped it, which is long after
// SendMsg returns if the client is slow. The caller must pass m to SendMsg, and should release c,
// the claim under which it built m. The message counts in the queue that admitted c.
func (c *Claim) Hold(m *framecodec.Raw) *framecodec.Raw {
	if len(m.Data) <= Small {
		return m
	}
	b, claim := c.conn.budget, c.sibling(c.stage)
	b.mu.Lock()
	claim.add(cap(m.Data))
	if c.held > Small || c.batch {
		claim.update(func() { claim.class = c.class })
	}
	b.mu.Unlock()
	claim.watch(true)
	claim.BeginTransfer()
	r := &releaser{BufferPool: m.Pool, claim: claim}
	// gRPC does not free a message whose stream is cancelled just as it is queued.
	r.cleanup = runtime.AddCleanup(r, (*Claim).Release, claim)
	m.Pool = r
	return m
}

// releaser is a pool that learns when gRPC is done with a message.
type releaser struct {
	mem.BufferPool // may be nil
	claim          *Claim
	cleanup        runtime.Cleanup
}

func (r *releaser) Put(buffer *[]byte) {
	r.cleanup.Stop()
	r.claim.Release()
	if r.BufferPool != nil {
		r.BufferPool.Put(buffer)
	}
}

package etcd

import (
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// In etcd, the response to a progress request covers every write that the member has acknowledged.
// Here the response to a write can overtake its change, so a progress request waits for the mux.
// That only delays the response: sendProgress alone decides which revision is safe to report.

// maxProgressDelay bounds each wait; a request that arrives during one waits twice. A mux
// never reaches a revision that has no events, and Kubernetes' consistent lists need frequent
// responses even from a mux that lags.
const maxProgressDelay = 200 * time.Millisecond

// of returns the mux of a keyspace, or nil.
func (h *watchMuxes) of(head []byte) *watchMux {
	h.lookup.RLock()
	defer h.lookup.RUnlock()
	return h.all[string(head)]
}

// acknowledge notes the revision in the response to a write.
func (h *watchMuxes) acknowledge(head []byte, response proto.Message) {
	r, ok := response.(interface{ GetHeader() *pb.ResponseHeader })
	b := h.of(head)
	if !ok || b == nil {
		return
	}
	for revision := r.GetHeader().GetRevision(); ; {
		old := b.acknowledged.Load()
		if revision <= old || b.acknowledged.CompareAndSwap(old, revision) {
			return
		}
	}
}

// pending returns nil if the mux has reached a revision. Otherwise it returns a channel that is
// closed at the next revision.
func (b *watchMux) pending(revision int64) <-chan struct{} {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.revision >= revision || b.ended {
		return nil
	}
	if b.advanced == nil {
		b.advanced = make(chan struct{})
	}
	return b.advanced
}

// wakePending closes the channel that pending has returned. REQUIRES: mu is held.
func (b *watchMux) wakePending() {
	if b.advanced != nil {
		close(b.advanced)
		b.advanced = nil
	}
}

// awaitAcknowledged waits until the mux has delivered the writes that were acknowledged so far.
func (b *watchMux) awaitAcknowledged(ctx context.Context) {
	revision, timeout := b.acknowledged.Load(), time.After(maxProgressDelay)
	for next := b.pending(revision); next != nil; next = b.pending(revision) {
		select {
		case <-next:
		case <-ctx.Done():
			return
		case <-timeout:
			b.acknowledged.CompareAndSwap(revision, 0) // later requests need not wait for it again
			return
		}
	}
}

// delayProgress handles the progress requests that have found the mux behind. It runs on its own
// goroutine, so that the stream's other requests do not wait.
func (ws *watchSession) delayProgress() {
	for {
		select {
		case <-ws.ctx.Done():
			return
		case <-ws.progressDelayed:
		}
		if b := ws.s.muxes.of(ws.head); b != nil {
			b.awaitAcknowledged(ws.ctx)
		}
		ws.mu.Lock()
		ws.progressRequested = ws.ctx.Err() == nil
		err := ws.sendProgress()
		ws.mu.Unlock()
		if err != nil {
			ws.abort(err)
			return
		}
	}
}

package etcd

import (
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/internal/signal"
)

// progress handles a progress request. The response is sent once every watch on the stream has
// caught up with its mux, and the mux with the writes that this port has acknowledged.
func (ws *watchSession) progress() error {
	ws.mu.Lock()
	defer ws.mu.Unlock()
	if b := ws.s.muxes.of(ws.head); b == nil || b.pending(b.acknowledged.Load()) == nil {
		ws.progressRequested = true
		return ws.sendProgress()
	}
	if ws.progressDelayed == nil && !ws.closed {
		ws.progressDelayed = signal.New()
		ws.running.Go(ws.delayProgress)
	}
	ws.progressDelayed.Give()
	return nil
}

// sendProgress sends a requested progress notification, unless a watch is behind. REQUIRES: mu is
// held, so no event is sent concurrently.
func (ws *watchSession) sendProgress() error {
	if !ws.progressRequested {
		return nil
	}
	if w := ws.progressBlocker; w != nil && ws.all[w.id] == w && w.complete() == 0 {
		return nil
	}
	ws.progressBlocker = nil
	revision, sent := int64(0), int64(0)
	for _, w := range ws.all {
		at := w.complete()
		if at == 0 {
			ws.progressBlocker = w
			return nil
		}
		if revision == 0 || at < revision {
			revision = at
		}
		sent = max(sent, w.sent)
	}
	// Do not report a revision below one already sent: a client resumes after the reported
	// revision, and would receive events twice.
	if revision == 0 || revision < sent {
		return nil
	}
	ws.progressRequested = false
	h := ws.s.header(ws.ctx, nil)
	h.Revision = revision
	return ws.stream.Send(&pb.WatchResponse{Header: h, WatchId: noWatch})
}

// complete returns the revision up to which the watcher has sent all events. It returns 0 if the
// watcher is behind, or if that revision precedes the start of the watch, because a client that
// resumed there would receive unwanted events.
func (w *watcher) complete() int64 {
	b := w.currentMux()
	if b == nil {
		return 0
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.mux != b || w.unsynced || w.busy || len(w.queue) > 0 || b.ended || b.revision+1 < w.first {
		return 0
	}
	return b.revision
}

// notifyProgress sends a periodic progress notification to an idle watch that requested them.
func (w *watcher) notifyProgress() {
	ws := w.session
	ws.mu.Lock()
	defer ws.mu.Unlock()
	at := w.complete()
	if at == 0 || at < w.sent || time.Since(w.lastResponse) < ws.s.cfg.ProgressEvery {
		return
	}
	h := ws.s.header(ws.ctx, nil)
	h.Revision = at
	_ = ws.stream.Send(&pb.WatchResponse{Header: h, WatchId: w.id})
}

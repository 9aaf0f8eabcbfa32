package ranges

import (
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/reqtrace"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/latch"
)

// This file records the stages of requests that have a kv.Request.Trace. The clock is read once per
// log append, and for a single request only when it has to wait. A get that is served on its
// caller's goroutine records nothing.

var (
	_ multiraft.LogObserver = (*Replica)(nil)
	_ latch.Observer        = (*pendingWrite)(nil)
	_ latch.Observer        = (*pendingReply)(nil)
	_ latch.Observer        = (*read)(nil)
	_ latch.Observer        = (*refresh)(nil)
	_ latch.Observer        = (*reservation)(nil)
)

func (r *Replica) trace(req *kv.Request, s reqtrace.Stage) {
	if req != nil && req.Trace != nil {
		req.Trace.Enter(s, r.table.host.Now())
	}
}

func (r *Replica) traceQueued(req *kv.Request)      { r.trace(req, reqtrace.Queue) }
func (r *Replica) traceReplicating(req *kv.Request) { r.trace(req, reqtrace.Raft) }

func (r *Replica) traceServing(list []*read) {
	var now time.Duration
	for _, rd := range list {
		if rd.req.Trace != nil && now == 0 {
			now = r.table.host.Now()
		}
		rd.req.Trace.Enter(reqtrace.Apply, now)
	}
}

// readIndex confirms leadership with a quorum.
func (r *Replica) readIndex(w multiraft.ReadWaiter) {
	switch w := w.(type) {
	case *read:
		r.traceReplicating(w.req)
	case *refresh:
		r.traceReplicating(w.req)
	case *confirmedAnswer:
		r.traceReplicating(w.w.req)
	}
	r.group().Read(w)
}

func (p *proposal) trace(s reqtrace.Stage, now time.Duration) {
	for _, w := range p.writes {
		if w.req != nil {
			w.req.Trace.Enter(s, now)
		}
	}
}

// Appended implements multiraft.LogObserver.
func (r *Replica) Appended(last ids.Index) {
	now, queue := r.table.host.Now(), r.pending.queue
	for i := len(queue) - 1; i >= 0 && queue[i].appended == 0; i-- {
		queue[i].appended = last
		queue[i].trace(reqtrace.Fsync, now)
	}
}

// Synced implements multiraft.LogObserver.
func (r *Replica) Synced(last ids.Index, at time.Duration) {
	queue := r.pending.queue
	for i := len(queue) - 1; i >= 0 && !queue[i].synced; i-- {
		if p := queue[i]; p.appended != 0 && p.appended <= last {
			p.synced = true
			p.trace(reqtrace.Raft, at)
		}
	}
}

func (r *Replica) traceLatches(req *kv.Request, waiting bool) {
	if waiting {
		r.trace(req, reqtrace.LockWait)
	} else {
		r.trace(req, reqtrace.Queue)
	}
}

// Waiting implements latch.Observer.
func (w *pendingWrite) Waiting(waiting bool) {
	if w.r.traceLatches(w.req, waiting); waiting && w.req != nil {
		w.req.Trace.SetBlockedKey(w.hold.BlockedKey())
	}
}

// Waiting implements latch.Observer.
func (a *pendingReply) Waiting(waiting bool) { a.x.w.Waiting(waiting) }

// Waiting implements latch.Observer.
func (rd *read) Waiting(waiting bool) { rd.r.traceLatches(rd.req, waiting) }

// Waiting implements latch.Observer.
func (f *refresh) Waiting(waiting bool) { f.r.traceLatches(f.req, waiting) }

// Waiting implements latch.Observer. A reservation has several holds, and is answered as soon as
// the last one is granted.
func (v *reservation) Waiting(waiting bool) {
	v.r.trace(v.req, reqtrace.LockWait)
	if !waiting || v.brief() { // a brief reservation is for a reader
		return
	}
	for i := 0; i < len(v.holds) && v.req.Trace.BlockedKey() == ""; i++ {
		v.req.Trace.SetBlockedKey(v.holds[i].BlockedKey())
	}
}

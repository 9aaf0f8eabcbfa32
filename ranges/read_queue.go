package ranges

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// readQueue holds reads that are waiting for a reader goroutine. Point reads that are queued when a
// job starts share its iterator. Scans are slow, so they have separate readers that take only a few
// at a time, which keeps them fair within and across ranges.
type readQueue struct {
	mu    sync.Mutex
	short readList
	scans readList
	// replacing counts the snapshots and splits that are replacing the replica's data. While it is
	// positive, the data may change in ways that the published state does not show yet.
	replacing atomic.Int32
}

// readList is one of a readQueue's two lists.
type readList struct {
	list      []*read
	scheduled bool // a job has been scheduled to drain it
}

// long reports whether the read may be slow (a scan or a multi-key query) and so belongs in the
// scan queue.
func (rd *read) long() bool {
	return rd.req.Verb.Keys() == kv.Span || rd.req.IsLongQuery()
}

// extendsSession reports whether a keep-alive, or the renewal of an etcd lease, may be waiting for
// the read.
func (rd *read) extendsSession() bool {
	return rd.keepAlive ||
		rd.req.IsShortQuery() && rd.r.table.cfg.Interpreter.PrecedesRenewal(rd.req.Value)
}

func (q *readQueue) push(rd *read, r *Replica) {
	r.traceQueued(rd.req)
	switch {
	case rd.isExport():
		// An export gets a job of its own, so that its CPU time is not counted with that of scans.
		r.table.cfg.Scan(func() { r.serveReads([]*read{rd}) })
		return
	case rd.extendsSession(): // the session could expire behind a backlog of gets
		r.table.cfg.Execute(func() { r.serveReads([]*read{rd}) })
		return
	}
	long := rd.long()
	if long {
		rd.queued = r.table.cfg.Physical.Monotonic()
	}
	q.add(r, long, func(waiting []*read) []*read { return append(waiting, rd) })
}

// putBack returns the rest of a job's reads to the front of their list.
func (q *readQueue) putBack(rest []*read, r *Replica) {
	for _, rd := range rest {
		r.traceQueued(rd.req)
	}
	q.add(r, rest[0].long(), func(waiting []*read) []*read { return slices.Concat(rest, waiting) })
}

// add extends one of the lists, and schedules a job for it unless it has one.
func (q *readQueue) add(r *Replica, long bool, extend func(waiting []*read) []*read) {
	line := &q.short
	if long {
		line = &q.scans
	}
	q.mu.Lock()
	line.list = extend(line.list)
	start := !line.scheduled
	line.scheduled = true
	q.mu.Unlock()
	switch {
	case !start:
	case long:
		r.table.cfg.Scan(r.serveScans)
	default:
		r.table.cfg.Execute(r.serveShort)
	}
}

// serveShort is the job that serves point reads.
func (r *Replica) serveShort() {
	list, more := r.reads.take(&r.reads.short, maxReadsPerJob)
	if more {
		// schedule another job so that an idle reader can take the rest
		r.table.cfg.Execute(r.serveShort)
	}
	r.serveReads(list)
}

// serveScans is the job that serves scans.
func (r *Replica) serveScans() {
	r.reads.shed(r.table.cfg.Physical.Monotonic)
	list, more := r.reads.take(&r.reads.scans, maxScansPerJob)
	if more {
		r.table.cfg.Scan(r.serveScans)
	}
	r.serveReads(list)
}

// shed refuses scans that have waited too long. It leaves enough for one job, so that a range makes
// progress even if its readers rarely run.
func (q *readQueue) shed(now func() time.Duration) {
	q.mu.Lock()
	n := 0
	if limit := len(q.scans.list) - maxScansPerJob; limit > 0 {
		for before := now() - maxScanWait; n < limit && q.scans.list[n].queued < before; {
			n++
		}
	}
	late := takeReads(&q.scans.list, n)
	q.mu.Unlock()
	for _, rd := range late {
		rd.answer(waitedTooLong())
	}
}

func waitedTooLong() *kv.Response {
	return overLimit("a scan waited more than " + maxScanWait.String() + " behind other scans of its range")
}

func (q *readQueue) take(line *readList, limit int) (list []*read, more bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	list = takeReads(&line.list, limit)
	line.scheduled = len(line.list) > 0
	return list, line.scheduled
}

func takeReads(from *[]*read, limit int) []*read {
	n := min(len(*from), limit)
	list := (*from)[:n:n]
	if *from = (*from)[n:]; len(*from) == 0 {
		*from = nil
	}
	return list
}

// replace marks the replica's data as being replaced, and must be called before the data changes.
// Call replaced once the state reflects the new data or the change is cancelled.
func (q *readQueue) replace()  { q.replacing.Add(1) }
func (q *readQueue) replaced() { q.replacing.Add(-1) }

func (q *readQueue) isReplacing() bool { return q.replacing.Load() > 0 }

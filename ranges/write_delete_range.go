package ranges

import (
	"bytes"
	"fmt"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// deleteRange is one page of a range deletion. It latches the span, reads it off the Raft worker,
// and writes a tombstone for each key whose newest version is a value at or below the client's
// snapshot timestamp. Keys that an earlier attempt of the same request deleted are included in the
// count. It skips the keys of a lock that has a holder, and counts no key of a lock.
type deleteRange struct {
	pendingWrite
	term ids.Term
}

// newestKey is a key and its newest version.
type newestKey struct {
	key    []byte
	newest mvcc.Newest
}

// deletePage is the result of reading one page.
type deletePage struct {
	keys    []newestKey
	tickets []newestKey // the ticket keys of locks; see addFreeLocks
	hidden  uint32      // how many of them are in keys
	already uint32
	resume  []byte // nil at the end of the span
}

func (r *Replica) submitDeleteRange(req *kv.Request, done func(*kv.Response)) {
	d := &deleteRange{pendingWrite: pendingWrite{r: r, req: req, done: done}}
	if resp := r.admitWrite(req); resp != nil {
		d.answer(resp)
		return
	}
	// Advance the clock, so that the tombstones are above the snapshot timestamp.
	if err := r.table.cfg.Clock.Update(req.Timestamp); err != nil {
		d.answer(clockError(err))
		return
	}
	if err := r.enqueue(d, 64+len(req.Key)+len(req.End)); err != nil {
		d.answer(r.enqueueError(err))
	}
}

// Run latches the part of the span that is in the range.
func (d *deleteRange) Run() {
	resp := d.refuse()
	if resp == nil {
		resp = d.r.refuseFrozen(false)
	}
	if resp != nil {
		d.answer(resp)
		return
	}
	end := d.req.End
	if e := d.r.descriptor().GetEnd(); bytes.Compare(end, e) > 0 {
		end = e
	}
	d.hold.Start, d.hold.End = string(d.req.Key), string(end)
	d.hold.Exclusive = true
	d.r.acquire(&d.hold, d)
}

func (d *deleteRange) refuse() *kv.Response {
	r, req := d.r, d.req
	s := r.state.Load()
	switch {
	case !s.leads():
		return r.notLeader(false)
	case !s.desc.Holds(req.Key):
		return r.table.wrongRange(req.Key, req.End)
	case req.Identity.Floor < s.threshold:
		return &kv.Response{
			Code:    kv.CodeUnknownOutcome,
			Message: "the range deletion is older than the garbage collection threshold",
		}
	}
	return nil
}

// Granted reads the page, now that no write can be in flight in the span. It first clips the span,
// in case a split was applied while it waited.
func (d *deleteRange) Granted() {
	if d.awaitsHolds() {
		return
	}
	r := d.r
	s := r.state.Load()
	resp := d.refuse()
	if resp == nil {
		resp = r.refuseFrozen(true)
	}
	if resp != nil {
		d.end(resp)
		return
	}
	if resp := s.refuseSpanWrite(d.req, d.hold.End); resp != nil {
		d.endByMode(resp)
		return
	}
	if e := s.desc.GetEnd(); d.hold.End > string(e) {
		d.hold.End = string(e)
	}
	d.term = s.lead.term
	r.offWorker(func() func() {
		page, err := d.readPage()
		return func() { d.write(page, err) }
	})
}

func (d *deleteRange) Aborted() { d.answer(d.r.lockWaitFailed()) }

// readPage reads the next page of keys to delete. It runs off the Raft worker.
func (d *deleteRange) readPage() (p deletePage, err error) {
	start, end := []byte(d.hold.Start), []byte(d.hold.End)
	it, err := d.r.openSpan(start, end)
	if err != nil {
		return p, fmt.Errorf("read span: %w", err)
	}
	if err = p.fill(it, d.req); err == nil {
		err = p.addFreeLocks(it, d.req, end)
	}
	d.req.Trace.AddDeletedKeys(it.Deleted())
	if closeErr := it.Close(); err == nil {
		err = closeErr
	}
	if err != nil {
		return p, fmt.Errorf("read span: %w", err)
	}
	if p.resume == nil && !bytes.Equal(end, d.req.End) {
		p.resume = end
	}
	return p, nil
}

// fill visits the newest version of each key until the page is full. It skips only tombstones at or
// below the snapshot, and those of an earlier attempt are above it.
func (p *deletePage) fill(it *mvcc.Iterator, req *kv.Request) error {
	limit := int(req.Limit)
	if limit <= 0 || limit > deleteRangeKeys {
		limit = deleteRangeKeys
	}
	size, visits := 0, 0
	return it.EachNewest(nil, nil, req.Timestamp, func(key, value []byte, n mvcc.Newest) bool {
		keys := len(p.keys) + len(p.tickets)
		if keys >= limit || visits >= deleteRangeVisits || size >= maxPayloadBytes {
			p.resume = bytes.Clone(key)
			return false
		}
		visits++
		switch {
		case n.Marks.OfLock():
			if !n.Tombstone && n.Timestamp <= req.Timestamp && kv.IsTicketKey(key) &&
				kv.TicketsArePast(value, req.Timestamp) {
				p.tickets = append(p.tickets, newestKey{key: bytes.Clone(key), newest: n})
				size += len(key) + 32
			}
		case n.Tombstone:
			if n.Identity.Client == req.Identity.Client &&
				n.Identity.Sequence == req.Identity.Sequence {
				p.already++
			}
		case n.Timestamp <= req.Timestamp && !kv.Expired(n.Expiry, req.Timestamp):
			p.keys = append(p.keys, newestKey{key: bytes.Clone(key), newest: n})
			size += len(key) + 32
		}
		return true
	})
}

// write adds the page's tombstones to the open entry.
func (d *deleteRange) write(p deletePage, err error) {
	w, r := &d.pendingWrite, d.r
	switch {
	case w.hold.Released(): // leadership was lost, and the hold was dropped
		w.answer(r.notLeader(false))
		return
	case !r.leadsIn(d.term):
		w.end(r.notLeader(false))
		return
	case err != nil:
		w.end(internalError(err))
		return
	}
	for _, k := range p.keys {
		w.announce(k.key)
	}
	// each page gets its own entry; close before taking the timestamp (closed_timestamp.go)
	r.closeEntry()
	var ts hlc.Timestamp
	if ts, err = r.table.cfg.Clock.Now(); err != nil {
		w.end(unavailable(err.Error()))
		return
	}
	w.resp = kv.Response{
		Timestamp: ts,
		Count:     p.already + uint32(len(p.keys)) - p.hidden,
		More:      p.resume != nil,
		ResumeKey: p.resume,
	}
	if string(p.resume) == w.hold.End {
		w.resp.Descriptors = marshalDescriptors(r.descriptor()) // the client has missed a split
	}
	if len(p.keys) == 0 {
		// There is nothing to write, so the response counts as a read.
		resp := w.resp
		r.latches.Release(&w.hold)
		r.confirm(ts, &confirmedAnswer{w: w, resp: &resp})
		return
	}
	for _, k := range p.keys {
		v := mvcc.Version{Timestamp: ts, Tombstone: true, Identity: w.req.Identity}
		v.Marks = k.newest.Marks & rows.MarkLock
		if err := r.stageVersion(w, string(k.key), k.key, v, k.newest, nil); err != nil {
			w.end(internalError(r.dropStaged(w, err)))
			return
		}
	}
	w.hold.Timestamp = ts
	r.open.writes = append(r.open.writes, w)
	r.countDeletion(p.keys)
	r.witnessWrite(ts)
}

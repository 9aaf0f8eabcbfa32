package ranges

import (
	"bytes"
	"errors"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/invariant"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/procedure"
	"github.com/flotilla-kv/flotilla/store/mvcc"
	"github.com/flotilla-kv/flotilla/store/rowcache"
)

// query serves a read-only keyspace query. It runs as a read of the keyspace's head key: every
// procedure writes the head, so a read that waits for that key, or reads below its writes, accounts
// for all writes in flight in the keyspace.
func (rd *read) query(it *mvcc.Iterator) *kv.Response {
	t, head := rd.r.table, rd.req.Key
	if !bytes.Equal(rd.r.descriptor().GetStart(), head) {
		return noKeyspace()
	}
	if len(rd.req.Value) == 0 { // an empty query only locates the leader
		return &kv.Response{Found: true, Timestamp: rd.ts}
	}
	rd.r.load.reads.add(1, 0) // the counter also selects the reads that are timed
	s := rd.r.state.Load()    // after the iterator was opened, so the threshold covers its view
	p := &history{
		r: rd.r, it: it, db: t.cfg.Store.State().DB(), now: rd.ts, collected: s.threshold,
		size: s.size(), responseLimit: int(rd.req.ResponseLimit),
	}
	if rd.req.Timestamp == 0 && !rd.follower {
		p.hot = rd.r.hotRows(s, rd.term)
	}
	if !rd.follower {
		p.leader, p.term = rd.r, rd.term
	}
	answer, err := func() ([]byte, error) {
		defer invariant.Rescue(t.onPanic(&p.err))
		return t.cfg.Interpreter.Query(head, rd.req.Value, p)
	}()
	if p.changed {
		if resp := rd.checkChanges(p, s); resp != nil {
			return resp
		}
	}
	switch {
	case p.err != nil:
		return internalError(p.err)
	case err != nil:
		return invalid(err.Error())
	case p.needed > p.responseLimit:
		return rd.req.ReserveResponse(p.needed)
	}
	resp := &kv.Response{Found: true, Timestamp: rd.ts, Value: answer}
	if !rd.follower {
		resp.Instant = s.lead.lowWater // see Replica.responseOf
	}
	return resp
}

// checkChanges rejects a query whose change list may be incomplete. The changes were read with a
// later iterator than the query's, and data may have been removed in between.
func (rd *read) checkChanges(p *history, before *state) *kv.Response {
	now, there := rd.r.afterOpen()
	if !there || now.grown != before.grown {
		return rd.r.notLeader(false)
	}
	kept, err := rd.r.compactedThrough()
	if err != nil {
		return internalError(err)
	}
	if kept > p.after {
		return unavailable("the keyspace was compacted while its history was read")
	}
	return nil
}

// history gives access to a keyspace's rows at any timestamp up to now. Keys must lie within the
// iterator's bounds.
type history struct {
	r    *Replica
	it   *mvcc.Iterator
	db   mvcc.Reader // for Changes
	hot  hotRows
	size int64
	now  hlc.Timestamp
	err  error

	collected     hlc.Timestamp // 0 in a procedure's first run, which sees every compaction
	usedCollected bool

	responseLimit, needed int // in bytes

	leader *Replica // the leader (in term) that serves the query, or nil
	term   ids.Term

	changed bool          // whether Changes was called
	after   hlc.Timestamp // the lower bound passed to Changes
}

func (p *history) Now() hlc.Timestamp { return p.now }

func (p *history) Collected() hlc.Timestamp {
	p.usedCollected = true
	return p.collected
}

func (p *history) At(at hlc.Timestamp) procedure.Rows {
	return &pastRows{p, min(at, p.now)}
}

func (p *history) Version(key []byte, at hlc.Timestamp) (written hlc.Timestamp, found bool) {
	v, found, err := p.it.Get(key, min(at, p.now))
	p.recordError(err)
	return v.Timestamp, found
}

// Changes lists changes from the change buffer if the keyspace is being watched, and otherwise by
// scanning. read.checkChanges validates the result.
func (p *history) Changes(
	start, end []byte, after hlc.Timestamp, maxBytes int,
) (list []procedure.Change, reached hlc.Timestamp) {
	found, reached, err := p.changes(start, end, after, maxBytes)
	p.recordError(err)
	p.changed, p.after = true, after
	list = make([]procedure.Change, len(found))
	for i := range found {
		c := &found[i]
		list[i] = procedure.Change{
			Key: c.Key, Value: c.Value, Version: c.Timestamp, Deleted: c.Deleted,
		}
	}
	return list, reached
}

func (p *history) changes(
	start, end []byte, after hlc.Timestamp, maxBytes int,
) (list []mvcc.Change, reached hlc.Timestamp, err error) {
	var t *changeBuffer
	if p.leader != nil {
		t = p.leader.table.buffers.of(p.leader, p.term)
	}
	if t != nil && after < p.now {
		// The read has waited for every write at or below p.now, and a write reaches the change
		// buffer before it releases its latch.
		t.advance(0)
		page := &mvcc.ChangePage{Start: start, End: end, MaxBytes: maxBytes, Reached: after}
		if err = t.fill(page, p.now); err == nil {
			err = page.Load(p.it)
		}
		if !errors.Is(err, errBufferClosed) {
			return page.Changes, page.Reached, err
		}
	}
	return mvcc.Changes(p.db, start, end, after, p.now, maxBytes)
}

func (p *history) recordError(err error) {
	if p.err == nil {
		p.err = err
	}
}

// pastRows is a snapshot of the rows at one timestamp.
type pastRows struct {
	p  *history
	at hlc.Timestamp
}

func (r *pastRows) Size() int64 { return r.p.size }

func (r *pastRows) Past() procedure.Past { return r.p }

func (r *pastRows) Get(key []byte) ([]byte, bool) {
	if row, ok := r.p.hot.get(key, r.at); ok {
		return row.Value, true
	}
	v, found, err := r.p.it.Get(key, r.at)
	r.p.recordError(err)
	if err != nil {
		return nil, false
	}
	if !found {
		value, err := r.p.r.unwrittenRow(key)
		r.p.recordError(err)
		return value, value != nil
	}
	value := append([]byte{}, v.Value...)
	if r.at == r.p.now {
		r.p.hot.offer(key, r.at, rowcache.Row{Version: v.Timestamp, Value: value})
	}
	return value, true
}

func (r *pastRows) Scan(start, end []byte, expect int, visit func(key, value []byte) bool) {
	r.p.recordError(scanRows(r.p.it, start, end, r.at, expect, visit))
}

func (r *pastRows) Visit(start, end []byte, visit func(key, value []byte) bool) {
	r.p.recordError(r.p.it.Visit(start, end, r.at, visit))
}

func (r *pastRows) Count(start, end []byte) int64 {
	return r.p.hot.count(start, end, r.at, func() (n int64, complete bool) {
		if n = countRows(r, start, end); r.p.err != nil {
			return 0, false // the request fails, and the interpreter must not cache a partial count
		}
		return n, true
	})
}

// ResponseLimit implements procedure.Past.
func (p *history) ResponseLimit() int { return p.responseLimit }

// NeedBytes implements procedure.Past.
func (p *history) NeedBytes(n int) { p.needed = n }

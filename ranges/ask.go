package ranges

import (
	"bytes"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/invariant"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/program"
	"github.com/flotilla-kv/flotilla/store/mvcc"
	"github.com/flotilla-kv/flotilla/store/rowcache"
)

// ask answers a question about a keyspace. The read is one of its head: as each program writes the
// head, what a read of it must wait for, or go below, is all that is in flight in the keyspace.
func (rd *read) ask(it *mvcc.Iterator) *kv.Response {
	t, head := rd.r.table, rd.req.Key
	if !bytes.Equal(rd.r.descriptor().GetStart(), head) {
		return noKeyspace()
	}
	if len(rd.req.Value) == 0 { // somebody looks for the leader
		return &kv.Response{Found: true, Timestamp: rd.ts}
	}
	s := rd.r.state.Load()
	p := &history{it: it, db: t.cfg.Store.State().DB(), now: rd.ts, size: s.size()}
	if rd.req.Timestamp == 0 && !rd.copied {
		p.hot = rd.r.hotRows(s, rd.term)
	}
	answer, err := func() ([]byte, error) {
		defer invariant.Rescue(t.failed(&p.err))
		return t.cfg.Language.Ask(head, rd.req.Value, p)
	}()
	switch {
	case p.err != nil:
		return internalError(p.err)
	case err != nil:
		return invalid(err.Error())
	case p.changed:
		// Changes may lack what was collected since the head was read, after a compaction.
		kept, err := rd.r.keptSince()
		if err != nil {
			return internalError(err)
		}
		if kept > p.after {
			return unavailable("the keyspace was compacted while its history was read")
		}
	}
	return &kv.Response{Found: true, Timestamp: rd.ts, Value: answer}
}

// history has the rows of a keyspace up to a moment. Its keys lie within those of the iterator.
type history struct {
	it   *mvcc.Iterator
	db   mvcc.Reader // for Changes
	hot  hotRows
	size int64
	now  hlc.Timestamp
	err  error

	changed bool          // Changes was called,
	after   hlc.Timestamp // for what is newer than this
}

func (p *history) Now() hlc.Timestamp { return p.now }

func (p *history) At(moment hlc.Timestamp) program.Rows { return &pastRows{p, min(moment, p.now)} }

func (p *history) Version(key []byte, moment hlc.Timestamp) (written hlc.Timestamp, found bool) {
	v, found, err := p.it.Get(key, min(moment, p.now))
	p.note(err)
	return v.Timestamp, found
}

// Changes reads with an iterator of its own, opened later. What it may lack is garbage that was
// collected since: read.ask looks at the head once more.
func (p *history) Changes(
	start, end []byte, after hlc.Timestamp, maxBytes int,
) (list []program.Change, reached hlc.Timestamp) {
	found, reached, err := mvcc.Changes(p.db, start, end, after, p.now, maxBytes)
	p.note(err)
	p.changed, p.after = true, after
	list = make([]program.Change, len(found))
	for i := range found {
		c := &found[i]
		list[i] = program.Change{
			Key: c.Key, Value: c.Value, Version: c.Timestamp, Deleted: c.Deleted,
		}
	}
	return list, reached
}

func (p *history) note(err error) {
	if p.err == nil {
		p.err = err
	}
}

// pastRows are the rows at one moment.
type pastRows struct {
	p  *history
	at hlc.Timestamp
}

func (r *pastRows) Size() int64 { return r.p.size }

func (r *pastRows) Past() program.Past { return r.p }

func (r *pastRows) Get(key []byte) ([]byte, bool) {
	if row, ok := r.p.hot.get(key, r.at); ok {
		return row.Value, true
	}
	v, found, err := r.p.it.Get(key, r.at)
	r.p.note(err)
	if !found || err != nil {
		return nil, false
	}
	value := append([]byte{}, v.Value...)
	if r.at == r.p.now {
		r.p.hot.offer(key, r.at, rowcache.Row{Version: v.Timestamp, Value: value})
	}
	return value, true
}

func (r *pastRows) Scan(start, end []byte, visit func(key, value []byte) bool) {
	r.p.note(scanRows(r.p.it, start, end, r.at, visit))
}

func (r *pastRows) Count(start, end []byte) int64 {
	if n, ok := r.p.hot.count(start, end, r.at); ok {
		return n
	}
	n := countRows(r, start, end)
	if r.at == r.p.now && r.p.err == nil {
		r.p.hot.offerCount(start, end, r.at, n)
	}
	return n
}

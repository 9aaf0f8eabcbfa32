package ranges

import (
	"cmp"
	"errors"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/program"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// visible is what a program sees when it runs: each row after everything that was evaluated before.
type visible struct {
	x      *running
	alone  bool // nothing is in flight: the disk has everything
	disk   lookup
	read   map[string]mvccRow // what it has read
	flying bool               // some of that is not applied yet
	past   *history           // nil until Past is called
	err    error
}

func (x *running) visible(alone bool) *visible {
	return &visible{
		x: x, alone: alone, disk: x.w.r.lookup(x.w.req.Key), read: make(map[string]mvccRow),
	}
}

func (v *visible) Get(key []byte) ([]byte, bool) {
	row, read := v.read[string(key)]
	if !read {
		row = v.look(key)
		v.read[string(key)] = row
	}
	return row.value, row.value != nil
}

// overlay makes Get return a row that is not staged yet.
func (v *visible) overlay(row *program.Row) {
	v.Get(row.Key)
	v.read[string(row.Key)] = mvccRow{newest: v.read[string(row.Key)].newest, value: valueOf(row)}
}

func (v *visible) Size() int64 { return v.x.w.r.state.Load().size() }

func (v *visible) look(key []byte) mvccRow {
	if v.alone {
		return v.fromDisk(key)
	}
	w, r := v.x.w, v.x.w.r
	ahead, was := v.x.ahead[string(key)]
	rec := r.recent.key(string(key))
	switch {
	case rec == nil:
		if was && w.hint.term == r.state.Load().lead.term && r.recent.trusts(w.hint.applied) {
			return ahead
		}
	case rec.stored.known:
		v.flying = v.flying || rec.inFlight > 0
		return mvccRow{newest: rec.newest, value: rec.stored.value}
	case was && ahead.newest.Timestamp == rec.newest.Timestamp:
		return ahead
	}
	return v.fromDisk(key)
}

func (v *visible) fromDisk(key []byte) (row mvccRow) {
	if v.err == nil {
		row, v.err = v.disk.row(key)
	}
	return row
}

func (v *visible) opened() bool {
	if v.err == nil {
		_, v.err = v.disk.iterator()
	}
	return v.err == nil
}

// Scan is for programs that run alone.
func (v *visible) Scan(start, end []byte, visit func(key, value []byte) bool) {
	if !v.alone {
		v.err = errors.New("a program scans that did not say so")
	}
	if v.opened() {
		err := scanRows(v.disk.all, start, end, hlc.MaxTimestamp, visit)
		v.err = cmp.Or(v.err, err) // a read within visit may have failed
	}
}

// Count is for programs that run alone, too.
func (v *visible) Count(start, end []byte) int64 { return countRows(v, start, end) }

func countRows(rows program.Rows, start, end []byte) (n int64) {
	rows.Scan(start, end, func(_, _ []byte) bool {
		n++
		return true
	})
	return n
}

// Past implements program.Rows.
func (v *visible) Past() program.Past {
	if !v.alone || !v.opened() {
		return nil
	}
	t := v.x.w.r.table
	if v.past == nil {
		v.past = &history{
			it: v.disk.all, db: t.cfg.Store.State().DB(), now: t.cfg.Clock.Peek(), size: v.Size(),
		}
	}
	return v.past
}

// notePastError makes a failed read of an older revision fail the program, like any other read.
func (v *visible) notePastError() {
	if v.past != nil {
		v.err = cmp.Or(v.err, v.past.err)
	}
}

func (v *visible) close() { v.err = errors.Join(v.err, v.disk.close()) }

// firstRows is how many rows scanRows reads at first. Most visitors want few, and who wants many
// gets larger pages.
const firstRows = 32

func scanRows(
	it *mvcc.Iterator, start, end []byte, at hlc.Timestamp, visit func(key, value []byte) bool,
) error {
	for limit := firstRows; start != nil; limit = min(2*limit, kv.MaxScanLimit) {
		var rows []kv.KeyValue
		var err error
		rows, start, err = it.Scan(mvcc.ScanOptions{
			Start: start, End: end, Timestamp: at, Limit: limit,
		})
		if err != nil {
			return err
		}
		for i := range rows {
			if !visit(rows[i].Key, rows[i].Value) {
				return nil
			}
		}
	}
	return nil
}

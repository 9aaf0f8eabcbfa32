package ranges

import (
	"bytes"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// This file has the leader's part of the rules in proto/kv/marks.go.

// allowedMarks returns the marks that every replica can decode.
func (t *Table) allowedMarks() rows.Marks {
	if t.cfg.Store.Identity().Allows(version.RowMarks) {
		return rows.AllMarks
	}
	return 0
}

// newMarks returns the marks of the version that an op writes.
func (w *write) newMarks(o *op) rows.Marks {
	if o.marks|o.newest.Marks == 0 {
		return 0
	}
	asked := o.marks & w.r.table.allowedMarks()
	return kv.MarksOfWrite(o.key, asked, o.tombstone, o.newest.Marks, o.found())
}

// checkLocks refuses a write to a key of a lock that it must spare. It returns false if it has
// ended the write.
func (w *write) checkLocks() bool {
	for i := range w.ops[:w.writes] {
		if o := &w.ops[i]; o.sparesLock && o.newest.OfLock() {
			w.fail(about(i, invalid(kv.SparedLockMessage)))
			return false
		}
	}
	return true
}

// addFreeLocks adds the ticket keys of the locks and elections that have no holder to the page.
// An election keeps that key, and so does a lock after a crash, so nothing else would delete it.
//
// A lock is known to be free only if all its keys are in the latched span, which ends at end. No
// waiter is then in flight. A later one has read the ticket key, and conflicts with its deletion,
// or takes the time as its ticket. The page has only keys whose tickets that time has passed.
func (p *deletePage) addFreeLocks(it *mvcc.Iterator, req *kv.Request, end []byte) error {
	visits := 0
	for _, ticket := range p.tickets {
		from, to := append(bytes.Clone(ticket.key), '/'), append(bytes.Clone(ticket.key), '/'+1)
		if bytes.Compare(to, end) > 0 {
			continue
		}
		free := true
		err := it.EachNewest(from, to, req.Timestamp, func(key, _ []byte, n mvcc.Newest) bool {
			visits++
			free = visits <= deleteRangeVisits && (n.Tombstone || !kv.IsWaiterKey(key))
			return free
		})
		if err != nil {
			return err
		}
		if free {
			p.keys, p.hidden = append(p.keys, ticket), p.hidden+1
		}
	}
	if p.hidden > 0 {
		slices.SortFunc(p.keys, func(a, b newestKey) int { return bytes.Compare(a.key, b.key) })
	}
	return nil
}

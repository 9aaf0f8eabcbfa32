package client

import (
	"bytes"
	"iter"
	"slices"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Scan is like [Tx.Scan].
func (r Reader) Scan(start, end []byte, opts ...ScanOption) iter.Seq2[KeyValue, error] {
	tx := r.tx
	return func(yield func(KeyValue, error) bool) {
		lo, hi, err := internalSpan("scan", start, end)
		if err != nil {
			yield(KeyValue{}, err)
			return
		}
		s := scan{lo: lo, hi: hi, withLocks: kv.WithinLock(lo, hi), cluster: tx.c.cluster}
		for _, o := range opts {
			o.applyScan(&s)
		}
		if s.readTime != (readTime{}) {
			yield(KeyValue{}, invalidOption("scan", nil, "a transaction or view reads only its own snapshot: omit AtVersion, AtTime and Stale, or use Client.Scan"))
			return
		}
		own, err := tx.ownWrites(&s)
		if err != nil {
			yield(KeyValue{}, err)
			return
		}
		m := mergedScan{tx: tx, own: own, limit: s.limit, reverse: s.flags&kv.FlagReverse != 0}
		m.keysOnly = s.flags&kv.FlagKeysOnly != 0
		if s.limit > 0 {
			s.limit += len(own) // the transaction's own deletions may hide up to this many rows
		}
		check := kv.Check{Key: lo, End: hi}
		// Record the whole span first, because the function may return before this loop does.
		noted := -1
		if r.checked {
			noted = tx.noteSpan(check)
		}
		r.prepare(s.lo)
		m.run(&s, yield)
		if m.left {
			tx.narrowSpan(noted, m.seen(check))
		}
	}
}

// ownWrites returns the transaction's writes in a span, in the order of the scan.
func (tx *Tx) ownWrites(s *scan) ([]kv.Op, error) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.ended {
		return nil, errTxEnded()
	}
	var own []kv.Op
	tx.writes.Ascend(string(s.lo), func(_ string, op kv.Op) bool {
		inside := bytes.Compare(op.Key, s.hi) < 0
		if inside {
			own = append(own, op)
		}
		return inside
	})
	if s.flags&kv.FlagReverse != 0 {
		slices.Reverse(own)
	}
	return own, nil
}

// noteSpan adds a span to the read set and returns its index, or -1 if it was not added.
func (tx *Tx) noteSpan(c kv.Check) int {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.ended || bytes.Compare(c.Key, c.End) >= 0 {
		return -1
	}
	tx.spans = append(tx.spans, c)
	tx.checkLimits()
	return len(tx.spans) - 1
}

// narrowSpan shrinks a recorded span to the part that was consumed.
func (tx *Tx) narrowSpan(number int, seen kv.Check) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if number >= 0 && !tx.ended && bytes.Compare(seen.Key, seen.End) < 0 {
		tx.spans[number] = seen
	}
}

// mergedScan merges a scan's rows with the transaction's own writes.
type mergedScan struct {
	tx       *Tx
	own      []kv.Op // buffered writes not yet yielded
	limit    int     // 0 means no limit
	count    int
	reverse  bool
	keysOnly bool
	left     bool   // the loop ended before the end of the span
	last     []byte // internal key of the last row
	scratch  []byte // internal key of the current stored row
}

// seen returns the part of a span up to the last row.
func (m *mergedScan) seen(c kv.Check) kv.Check {
	switch {
	case m.last == nil:
		c.End = c.Key
	case m.reverse:
		c.Key = m.last
	default:
		c.End = append(bytes.Clone(m.last), 0)
	}
	return c
}

// before reports whether a precedes b in scan order.
func (m *mergedScan) before(a, b []byte) bool {
	return m.reverse && bytes.Compare(a, b) > 0 || !m.reverse && bytes.Compare(a, b) < 0
}

func (m *mergedScan) run(s *scan, yield func(KeyValue, error) bool) {
	at, release := m.tx.acquireSnapshot()
	s.at = at
	for more := true; more; {
		r, cause := s.page(m.tx.ctx, m.tx.c.env)
		if at == 0 && r.Code == kv.CodeOK {
			exact := m.tx.exactSnapshot(r.Timestamp, s.request(), &r)
			if m.tx.verifyScan(s, exact) {
				s.at = m.tx.currentSnapshot()
				r, cause = s.page(m.tx.ctx, m.tx.c.env)
			} else {
				m.tx.useExact(exact)
			}
			at = m.tx.currentSnapshot()
		}
		release()
		release = func() {}
		if r.Code != kv.CodeOK {
			yield(KeyValue{}, m.tx.readFailed(failure("scan", nil, &r, cause)))
			return
		}
		ended := false
		var err error
		more, err = s.take(&r, func(row KeyValue, _ error) bool {
			ended = !m.row(row, yield)
			return !ended
		})
		if err != nil {
			yield(KeyValue{}, err)
			return
		}
		if ended {
			m.left = true
			return
		}
	}
	m.left = !m.rest(yield)
}

// row yields the buffered writes that precede a stored row, and then the row, unless the
// transaction has overwritten it. It returns false if the loop has ended.
func (m *mergedScan) row(row KeyValue, yield func(KeyValue, error) bool) bool {
	k := kv.UserKey(m.scratch[:0], row.Key)
	m.scratch = k
	for len(m.own) > 0 && m.before(m.own[0].Key, k) {
		if !m.next(Result{}, yield) {
			return false
		}
	}
	if len(m.own) > 0 && bytes.Equal(m.own[0].Key, k) {
		return m.next(Result{Value: append([]byte{}, row.Value...), Expires: row.Expires}, yield)
	}
	return m.give(k, row, yield)
}

// next yields the next buffered write, unless it is a deletion. stored is what it replaces.
func (m *mergedScan) next(stored Result, yield func(KeyValue, error) bool) bool {
	op := m.own[0]
	m.own = m.own[1:]
	if op.Delete {
		return true
	}
	if m.keysOnly {
		stored.Value = nil
	}
	r, err := m.tx.overlay(op.Key[1:], &op, stored)
	if err != nil {
		m.last = op.Key
		yield(KeyValue{}, err)
		return false
	}
	row := KeyValue{Key: bytes.Clone(op.Key[1:]), Expires: r.Expires}
	if !m.keysOnly {
		row.Value = r.Value
	}
	return m.give(op.Key, row, yield)
}

func (m *mergedScan) rest(yield func(KeyValue, error) bool) bool {
	for len(m.own) > 0 {
		if !m.next(Result{}, yield) {
			return false
		}
	}
	return true
}

func (m *mergedScan) give(k []byte, row KeyValue, yield func(KeyValue, error) bool) bool {
	m.last = k
	m.count++
	return yield(row, nil) && (m.limit == 0 || m.count < m.limit)
}

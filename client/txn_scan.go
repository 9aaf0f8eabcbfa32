package client

import (
	"bytes"
	"cmp"
	"iter"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Scan is like [Tx.Scan].
func (r Reader) Scan(start, end []byte, opts ...ScanOption) iter.Seq2[KeyValue, error] {
	tx := r.tx
	return func(yield func(KeyValue, error) bool) {
		r := r // each loop is a new call
		if o, loop := r.observe("Tx.Scan", start, 0), yield; o != nil {
			defer o.end(nil)
			yield = func(v KeyValue, err error) bool {
				defer o.yielded(time.Now(), err)
				return loop(v, err)
			}
		}
		lo, hi, err := internalSpan("scan", start, end)
		if err != nil {
			yield(KeyValue{}, err)
			return
		}
		s := scan{lo: lo, hi: hi, withLocks: kv.WithinLock(lo, hi), cluster: tx.c.cluster}
		if err := s.apply(opts); err != nil {
			yield(KeyValue{}, err)
			return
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
		m.keysOnly, m.delimiter = s.flags&kv.FlagKeysOnly != 0, s.delimiter
		check := kv.Check{Key: s.lo, End: s.hi}
		// Record the whole span first, because the function may return before this loop does.
		noted := -1
		if r.checked {
			noted = tx.noteSpan(check)
		}
		from := r.skipDeleted(&s)
		if s.limit == 0 {
			s.small = tx.c.firstPageBytes()
		}
		m.run(r, &s, yield)
		if s.limit == 0 {
			tx.c.noteScanBytes(m.bytes, m.left)
		}
		if m.left {
			check = m.seen(check)
		}
		tx.endScan(noted, check, from, &m)
	}
}

// A loop without a limit may stop at any row, and in a transaction it often stops at the first. The
// first page is therefore small, and follows what the client's recent loops have consumed.
const minFirstPage, initialFirstPage = 1 << 10, 8 << 10

func (c *txnRunner) firstPageBytes() int {
	if c.firstPage == nil {
		return initialFirstPage
	}
	return cmp.Or(int(c.firstPage.Load()), initialFirstPage)
}

func (c *txnRunner) noteScanBytes(consumed int, stoppedEarly bool) {
	size := c.firstPageBytes()
	if stoppedEarly {
		size /= 2
	}
	if c.firstPage != nil {
		c.firstPage.Store(int32(min(max(size, 2*consumed, minFirstPage), kv.ReadAhead{}.Bytes())))
	}
}

// scanStart identifies the scans that begin with the same stored rows.
type scanStart struct {
	key                         string
	reverse, withLocks, checked bool
}

// skipDeleted removes the first keys from a scan's span, if an earlier scan has found only rows
// there that the transaction has deleted. A loop that deletes the first row would otherwise fetch
// all of those again each time.
func (r Reader) skipDeleted(s *scan) scanStart {
	from := scanStart{string(s.lo), s.flags&kv.FlagReverse != 0, s.withLocks, r.checked}
	if from.reverse {
		from.key = string(s.hi)
	}
	r.tx.mu.Lock()
	defer r.tx.mu.Unlock()
	switch until := r.tx.deletedUntil[from]; {
	case until == nil:
	case from.reverse:
		s.hi = until
	default:
		s.lo = until
	}
	return from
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

// endScan shrinks a recorded span to the part that was consumed, and keeps what the scan has shown.
func (tx *Tx) endScan(number int, seen kv.Check, from scanStart, m *mergedScan) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.ended {
		return
	}
	if number >= 0 && bytes.Compare(seen.Key, seen.End) < 0 {
		spans := m.dependsOn(seen, maxListedSpans-len(tx.spans))
		tx.spans[number] = spans[0]
		for _, span := range spans[1:] {
			tx.quietSpans = setEntry(tx.quietSpans, len(tx.spans), m.quiet)
			tx.spans = append(tx.spans, span)
		}
	}
	if number >= 0 && m.quiet {
		tx.quietSpans = setEntry(tx.quietSpans, number, true)
	}
	if m.deletedUntil != nil {
		tx.deletedUntil = setEntry(tx.deletedUntil, from, m.deletedUntil)
	}
}

// setEntry sets an entry of a map that may be nil, and returns the map.
func setEntry[K comparable, V any](m map[K]V, key K, value V) map[K]V {
	if m == nil {
		m = make(map[K]V)
	}
	m[key] = value
	return m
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
	bytes    int    // of the stored rows so far
	quiet    bool   // all pages were

	hidden       int    // the stored rows that the transaction has deleted
	kept         bool   // there was a stored row that it has not deleted
	deletedUntil []byte // the position after the hidden rows that precede that one

	listing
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

func (m *mergedScan) run(rd Reader, s *scan, yield func(KeyValue, error) bool) {
	deletions := 0
	for i := range m.own {
		if m.own[i].Delete {
			deletions++
		}
	}
	m.quiet = true
	for more := true; more && !m.left; {
		// Each deletion may hide a stored row, but most are elsewhere in the span.
		s.spare = max(s.spare, min(deletions-m.hidden, max(m.limit, scanGrowth*m.hidden)))
		r, cause := m.page(rd, s)
		if r.Code != kv.CodeOK {
			m.quiet = false
			yield(KeyValue{}, m.tx.readFailed(failure("scan", nil, &r, cause)))
			return
		}
		var err error
		more, err = s.take(&r, func(row KeyValue, _ error) bool {
			hidden := m.hidden
			if row.IsPrefix {
				m.left = !m.prefixRow(rd, s, yield)
			} else {
				m.left = !m.row(row, yield)
			}
			if m.hidden > hidden && s.limit > 0 {
				s.limit++
			}
			return !m.left
		})
		if err != nil {
			yield(KeyValue{}, err)
			return
		}
	}
	m.left = m.left || !m.rest(yield)
}

// page fetches the next page, which may be the transaction's first read.
//
// A first scan without a limit is strictly serializable, so that a function which reads nothing
// else runs once. That may delay writers, which is not worthwhile for a transaction that writes.
func (m *mergedScan) page(rd Reader, s *scan) (kv.Response, error) {
	tx := m.tx
	at, release := tx.acquireSnapshot()
	defer release()
	s.at, s.stamps = at, rd.stampsFor(at)
	if at == 0 {
		tx.mu.Lock()
		writes := tx.reserved || tx.writes.Len() > 0
		s.ahead.Unchecked = s.limit > 0 || !rd.checked || tx.view || writes
		tx.mu.Unlock()
	}
	r, cause := s.page(rd.context(), tx.c.env)
	if at == 0 && r.Code == kv.CodeOK {
		tx.adopt(r.Timestamp, s.request(), &r)
		r.Quiet = r.Quiet || r.Exactness() != 0
	}
	m.quiet = m.quiet && r.Quiet
	return r, cause
}

// row yields the buffered writes that precede a stored row, and then the row, unless the
// transaction has overwritten it. It returns false if the loop has ended.
func (m *mergedScan) row(row KeyValue, yield func(KeyValue, error) bool) bool {
	k := kv.UserKey(m.scratch[:0], row.Key)
	m.scratch, m.bytes = k, m.bytes+len(k)+len(row.Value)
	if !m.ownBefore(k, yield) {
		return false
	}
	written := len(m.own) > 0 && bytes.Equal(m.own[0].Key, k)
	if written && m.own[0].Delete {
		m.hide(m.own[0].Key)
	} else {
		m.kept = true
	}
	if written {
		return m.next(Result{Value: append([]byte{}, row.Value...), Expires: row.Expires}, yield)
	}
	return m.give(k, row, yield)
}

// ownBefore yields the buffered writes that precede a key. It returns false if the loop has ended.
func (m *mergedScan) ownBefore(k []byte, yield func(KeyValue, error) bool) bool {
	for len(m.own) > 0 && m.before(m.own[0].Key, k) {
		if !m.next(Result{}, yield) {
			return false
		}
	}
	return true
}

// hide notes a stored row that the transaction has deleted.
func (m *mergedScan) hide(k []byte) {
	switch m.hidden++; {
	case m.kept:
	case m.reverse:
		m.deletedUntil = k
	default:
		m.deletedUntil = append(slices.Clip(k), 0)
	}
}

// next yields the next buffered write, unless it is a deletion. stored is what it replaces.
func (m *mergedScan) next(stored Result, yield func(KeyValue, error) bool) bool {
	op := m.own[0]
	m.own = m.own[1:]
	if op.Delete {
		return true
	}
	if prefix := m.delimiter.CommonPrefix(op.Key); prefix != nil {
		return m.givePrefix(op.Key, prefix, yield)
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

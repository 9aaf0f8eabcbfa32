package ranges

import (
	"bytes"
	"cmp"
	"errors"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// Watch catch-up. Changes older than the change buffer's ring exist only in the store, which is
// ordered by key, so finding any of them requires scanning the span's memtables and newer tables.
// The buffer therefore keeps the result of each scan as an index. All pages of one watcher, and all
// watchers that reconnect together, share the index and pay one seek per change.
//
// An index never becomes stale, because nothing is written at or below its upper bound. Garbage
// collection may remove versions that it lists, or may have removed some before the scan. All such
// versions are at or below the GC threshold, which every reader compares with its own position
// after reading.

const (
	// maxCatchUps limits concurrent catch-up scans per node.
	maxCatchUps = 4
	// maxIndexBytes limits one index to roughly 60,000 to 100,000 changes.
	maxIndexBytes = 8 << 20
	// maxIndexesBytes and maxIndexes bound the indexes of a range.
	maxIndexesBytes = 32 << 20
	maxIndexes      = 256
	// indexIdleTime is how long an unused index is kept.
	indexIdleTime = 30 * time.Second
)

var errBufferClosed = errors.New("the range's leadership or bounds changed during a catch-up")

// changeIndex lists the changes in [start, end) with timestamps in (after, Upto]. The buffer's lock
// guards it until ready is closed; after that, only used is modified.
type changeIndex struct {
	start, end []byte
	after      hlc.Timestamp
	mvcc.ChangeIndex
	truncated bool          // the scan reached maxIndexBytes
	ready     chan struct{} // closed when the scan has ended
	used      hlc.Timestamp
}

func (x *changeIndex) holds(page *mvcc.ChangePage) bool {
	return bytes.Compare(x.start, page.Start) <= 0 && bytes.Compare(page.End, x.end) <= 0
}

// continues reports whether the index holds the page's next changes.
func (x *changeIndex) continues(page *mvcc.ChangePage) bool {
	return x.after <= page.Reached && page.Reached < x.Upto && x.holds(page)
}

// fill adds changes to a page until it is full or reaches upto. The caller loads the values, then
// checks that the range still had its data and that the GC threshold has not passed the page's
// starting position.
//
// REQUIRES: every write at or below upto is applied, and advance has processed the buffered
// batches.
func (t *changeBuffer) fill(page *mvcc.ChangePage, upto hlc.Timestamp) error {
	for !page.Full && page.Reached < upto {
		x, scan, err := t.fillOrFindIndex(page, upto)
		if x == nil {
			return err
		}
		if scan {
			if err := t.scan(x, page.Reached); err != nil {
				return err
			}
		}
		// Another reader's scan may fail or stop short of this page, in which case the next
		// iteration starts a new scan.
		if <-x.ready; x.continues(page) {
			page.Add(x.Changes, min(x.Upto, upto))
		}
	}
	return nil
}

// fillOrFindIndex completes the page from the ring if the ring goes back far enough. Otherwise it
// returns the index that continues the page, and scan is true if the caller must build that index.
func (t *changeBuffer) fillOrFindIndex(
	page *mvcc.ChangePage, upto hlc.Timestamp,
) (x *changeIndex, scan bool, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.ended {
		return nil, false, errBufferClosed
	}
	t.used = t.r.table.buffers.clock.Add(1)
	if page.Reached >= t.start {
		page.Add(t.ring, min(t.closed, upto))
		mvcc.SortChanges(t.open)
		page.Add(t.open, upto)
		return nil, false, nil
	}
	i := slices.IndexFunc(t.indexes, func(x *changeIndex) bool { return x.continues(page) })
	if scan = i < 0; scan {
		i, t.indexes = len(t.indexes), append(t.indexes, t.planIndex(page, upto))
	}
	x = t.indexes[i]
	x.used = t.r.table.cfg.Clock.Peek()
	return x, scan, nil
}

// planIndex chooses the interval for a new index: the gap between existing indexes that contains
// the page's position.
func (t *changeBuffer) planIndex(page *mvcc.ChangePage, upto hlc.Timestamp) *changeIndex {
	at := page.Reached
	x := &changeIndex{
		start: bytes.Clone(page.Start), end: bytes.Clone(page.End), after: at,
		ready: make(chan struct{}),
	}
	x.Upto = upto
	var floor hlc.Timestamp
	for _, y := range t.indexes {
		switch {
		case !y.holds(page):
		case y.after > at:
			// Watchers are arriving with progressively older positions. Scanning twice as far back
			// as needed keeps the number of scans logarithmic.
			x.after, x.Upto = at-min(at, upto-at), min(x.Upto, y.after)
		case y.truncated && y.Upto == at:
			// A watcher is reading a long history. Estimate the rate of changes from the previous
			// index and lower the upper bound, so that the scan skips changes that would not fit
			// anyway.
			x.Upto = min(x.Upto, at+2*(at-y.Changes[0].Timestamp+1))
			floor = at
		default:
			floor = max(floor, y.Upto)
		}
	}
	x.after = max(x.after, floor)
	return x
}

// scan builds an index that continues a page from position at.
func (t *changeBuffer) scan(x *changeIndex, at hlc.Timestamp) error {
	table := t.r.table
	read := func(after hlc.Timestamp) (mvcc.ChangeIndex, error) {
		table.buffers.scanSlots <- struct{}{}
		defer func() { <-table.buffers.scanSlots }()
		index, err := mvcc.IndexChanges(table.cfg.Store.State().DB(), x.start, x.end, after, x.Upto,
			table.cfg.piece(maxIndexBytes))
		table.buffers.visited.Add(uint64(index.Visited))
		return index, err
	}
	var result mvcc.ChangeIndex // stays empty if the scan fails
	after := x.after
	// Finish the index even after a panic, since other readers are waiting for it.
	defer func() { t.finishIndex(x, after, result) }()
	index, err := read(after)
	if err == nil && index.Upto <= at {
		// the index filled up before reaching the page's position, so rescan from there
		after = at
		index, err = read(after)
	}
	if err == nil {
		result = index
	}
	return err
}

// finishIndex publishes the result of a scan and evicts other indexes to make room for it.
func (t *changeBuffer) finishIndex(x *changeIndex, after hlc.Timestamp, result mvcc.ChangeIndex) {
	l := &t.r.table.buffers
	defer l.trim()
	t.mu.Lock()
	defer t.mu.Unlock()
	defer close(x.ready)
	x.truncated = len(result.Changes) > 0 && result.Upto < x.Upto
	x.after, x.ChangeIndex, x.used = after, result, t.r.table.cfg.Clock.Peek()
	if !slices.Contains(t.indexes, x) {
		return // dropped during the scan; only the readers already waiting use it
	}
	l.bytes.Add(int64(x.Bytes))
	for {
		total := 0
		for _, y := range t.indexes {
			total += y.Bytes
		}
		var victim *changeIndex
		switch {
		case total > maxIndexesBytes:
			victim = slices.MinFunc(t.indexes, func(a, b *changeIndex) int {
				return cmp.Compare(a.used, b.used)
			})
		case len(t.indexes) > maxIndexes:
			// evict the cheapest index, so that many small ones cannot push out an expensive one
			victim = slices.MinFunc(t.indexes, func(a, b *changeIndex) int {
				return cmp.Compare(a.Visited, b.Visited)
			})
		default:
			// drop indexes whose scan failed
			t.dropIndexes(func(y *changeIndex) bool { return y.Upto == 0 })
			return
		}
		t.dropIndexes(func(y *changeIndex) bool { return y == victim })
	}
}

// expireIndexes drops indexes that have been unused for indexIdleTime. The caller holds the lock.
func (t *changeBuffer) expireIndexes() {
	t.dropIndexes(func(x *changeIndex) bool {
		return t.closed.Wall()-x.used.Wall() > indexIdleTime.Milliseconds()
	})
}

// dropIndexes drops the indexes that match. The caller holds the lock.
func (t *changeBuffer) dropIndexes(match func(*changeIndex) bool) {
	t.indexes = slices.DeleteFunc(t.indexes, func(x *changeIndex) bool {
		if !match(x) {
			return false
		}
		t.r.table.buffers.bytes.Add(-int64(x.Bytes))
		return true
	})
}

// Led reports whether this node still leads the watch's range, so that a slow call of Next is worth
// waiting for. It never blocks, and is safe for concurrent use.
func (w *Watch) Led() bool {
	t := w.buffer.Load()
	return t != nil && t.r.leadsIn(t.term)
}

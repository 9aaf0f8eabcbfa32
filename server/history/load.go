package history

import (
	"cmp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/internal/downsample"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges"
)

// Load is recorded against a range's bounds at the time, so later splits and merges cannot falsify
// it. When a column has too many cells, cold neighbours are merged into a cell that covers them
// all. Two things always hold: a column's total is exact, and each request is counted in a cell
// whose span contains its range.

const (
	// The last ten minutes are kept in fine steps, and the last hour in coarse ones.
	fineStep   = 10 * time.Second
	coarseStep = time.Minute
	// keptSteps is the length of either period. Two more columns are kept, for its partial ends.
	keptSteps = 60

	// A column holds at most maxCells cells, whose bounds take at most maxBoundBytes.
	maxCells      = 256
	maxBoundBytes = 24 << 10
	// maxPending limits the ranges that are counted separately before they are merged into cells.
	maxPending = 8192
)

type counts struct{ reads, writes, bytes, cpuMicros float32 }

func (c *counts) add(o counts) {
	c.reads, c.writes = c.reads+o.reads, c.writes+o.writes
	c.bytes, c.cpuMicros = c.bytes+o.bytes, c.cpuMicros+o.cpuMicros
}

// cell is the load in a span of internal keys.
type cell struct {
	start, end string
	rangeID    uint64 // 0 if the cell has several ranges
	counts
}

// column is the load during one step. Its cells are immutable, so readers share them.
type column struct {
	start int64 // Unix milliseconds
	cells []cell
}

// loadLog holds the load of a node's replicas over time. It is safe for concurrent use.
type loadLog struct {
	now func() time.Time

	mu           sync.Mutex
	fine, coarse []column // finished, oldest first
	current      column   // the fine step in progress, without the pending counts
	// pending is keyed by the replicas' own descriptors, which are immutable, so that counting
	// copies no keys.
	pending map[*metapb.RangeDescriptor]counts
}

// AddLoad records requests that a replica has served.
func (r *Recorder) AddLoad(d *metapb.RangeDescriptor, s ranges.Served) {
	l := &r.load
	l.mu.Lock()
	defer l.mu.Unlock()
	l.advance(l.now())
	if l.pending == nil {
		l.pending = map[*metapb.RangeDescriptor]counts{}
	}
	c := l.pending[d]
	c.add(counts{
		float32(s.Reads), float32(s.Writes), float32(s.Bytes), float32(s.CPU.Microseconds()),
	})
	if l.pending[d] = c; len(l.pending) >= maxPending {
		l.current.cells, l.pending = l.currentCells(), nil
	}
}

func stepStart(millis int64, step time.Duration) int64 {
	return millis - millis%step.Milliseconds()
}

// advance finishes the current column if its step has ended. REQUIRES: mu.
func (l *loadLog) advance(now time.Time) {
	start := stepStart(now.UnixMilli(), fineStep)
	if start == l.current.start {
		return
	}
	done := column{l.current.start, l.currentCells()}
	l.current, l.pending = column{start: start}, nil
	if len(done.cells) > 0 {
		l.fine, l.coarse = push(l.fine, done), addCoarse(l.coarse, done)
	}
}

func push(columns []column, c column) []column {
	if len(columns) == keptSteps+2 {
		columns = slices.Delete(columns, 0, 1)
	}
	return append(columns, c)
}

// addCoarse adds a fine column to the coarse ones.
func addCoarse(coarse []column, c column) []column {
	c.start = stepStart(c.start, coarseStep)
	if last := len(coarse) - 1; last >= 0 && coarse[last].start == c.start {
		coarse[last].cells = reduce(slices.Concat(coarse[last].cells, c.cells))
		return coarse
	}
	return push(coarse, c)
}

// currentCells returns the cells of the step in progress. REQUIRES: mu.
func (l *loadLog) currentCells() []cell {
	cells := append(make([]cell, 0, len(l.current.cells)+len(l.pending)), l.current.cells...)
	for d, c := range l.pending {
		start, end := spanOf(d)
		cells = append(cells, cell{start, end, d.GetRangeId(), c})
	}
	return reduce(cells)
}

// spanOf returns the span in which a range's load is recorded. It contains all keys of the range
// that can have load, and its bounds have at most maxKey bytes.
func spanOf(d *metapb.RangeDescriptor) (start, end string) {
	from, to := d.GetStart(), d.GetEnd()
	switch head, _, isKeyspace := kv.CutKeyspaceKey(from); {
	case isKeyspace: // the range's own end is the name of the next keyspace
		return string(head), string(kv.KeyspaceEnd(head))
	case !isUserKey(from):
		return string([]byte{kv.SystemPrefix}), string([]byte{kv.KeyspacePrefix})
	case len(to) > maxKey: // round up; the first byte is never 0xff
		last := maxKey - 1
		for to[last] == 0xff {
			last--
		}
		to = append(slices.Clone(to[:last]), to[last]+1)
	}
	return string(from[:min(len(from), maxKey)]), string(to)
}

// reduce returns a column's cells in order and within its limits. It modifies its argument.
func reduce(cells []cell) []cell {
	slices.SortFunc(cells, func(a, b cell) int {
		return cmp.Or(strings.Compare(a.start, b.start), strings.Compare(a.end, b.end))
	})
	var total counts
	distinct := cells[:0]
	for _, c := range cells {
		total.add(c.counts)
		last := len(distinct) - 1
		if last >= 0 && distinct[last].start == c.start && distinct[last].end == c.end {
			distinct[last].absorb(c)
		} else {
			distinct = append(distinct, c)
		}
	}
	// A range is hot by any measure: a few scans may cost more than many gets.
	weights := make([]float64, len(distinct))
	for i, c := range distinct {
		weights[i] = float64((c.reads+c.writes)/max(1, total.reads+total.writes) +
			c.bytes/max(1, total.bytes) + c.cpuMicros/max(1, total.cpuMicros))
	}
	// The first byte separates the system range, the keyspaces and the native keys.
	begins := func(i int) bool { return distinct[i].start[0] != distinct[i-1].start[0] }
	for limit := maxCells; ; limit /= 2 {
		merged, size := mergeGroups(distinct, downsample.Groups(weights, limit, begins))
		if size <= maxBoundBytes {
			return merged
		}
	}
}

// mergeGroups returns one cell for each group, and the size of their bounds.
func mergeGroups(cells []cell, ends []int) (merged []cell, size int) {
	merged = make([]cell, len(ends))
	begin := 0
	for i, end := range ends {
		merged[i] = cells[begin]
		for _, c := range cells[begin+1 : end] {
			merged[i].absorb(c)
		}
		begin, size = end, size+len(merged[i].start)+len(merged[i].end)
	}
	return merged, size
}

// absorb adds a cell that does not start before c.
func (c *cell) absorb(o cell) {
	c.add(o.counts)
	if c.end = max(c.end, o.end); c.rangeID != o.rangeID {
		c.rangeID = 0
	}
}

// read returns the columns that overlap a window ending now, including the one in progress.
func (l *loadLog) read(window time.Duration) (columns []column, step time.Duration, now time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now = l.now()
	l.advance(now)
	current := column{l.current.start, l.currentCells()}
	if window <= keptSteps*fineStep {
		columns, step = append(slices.Clone(l.fine), current), fineStep
	} else {
		columns, step = addCoarse(slices.Clone(l.coarse), current), coarseStep
	}
	oldest := stepStart(now.Add(-min(window, keptSteps*step)).UnixMilli(), step)
	return slices.DeleteFunc(columns, func(c column) bool { return c.start < oldest }), step, now
}

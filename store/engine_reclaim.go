package store

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"slices"
	"sync"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/cockroachkvs"

	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/internal/invariant"
	"github.com/flotilla-kv/flotilla/store/keys"
)

// Deleted data stays in the engine, and slows down reads, until a compaction reaches it. The engine
// compacts where data grows, so a drained queue or dropped range would linger until something else
// is written there. Three mechanisms reclaim the space:
//
//   - Spans that are mostly deleted (State.MarkEmptied) are compacted back to back, so that a level
//     they share is compacted only once.
//   - When the node goes idle after many writes, the obsolete Raft state is compacted.
//   - When idle, the store flushes the memtable and rotates the journal.
//
// A node that stays idle does none of this, however much data it holds.

const (
	// maxEmptied bounds the number of remembered spans; beyond it, adjacent spans are merged.
	maxEmptied = 256
	// pieceBytes is the size of one compaction. A single range is rarely divided.
	pieceBytes = 2 * defaults.RangeSize
	// A span is compacted quietSteps calls to Reclaim after its last deletion, or after at most
	// maxWaitSteps calls if deletions continue.
	quietSteps, maxWaitSteps = 2, 30
	// The store counts as idle after idleSteps consecutive steps that each wrote at most idleBytes.
	idleBytes, idleSteps = 64 << 10, 20
	// burstBytes is the minimum number of bytes written since the last cleanup for an idle store to
	// compact its Raft state or shrink its journal.
	burstBytes = 4 << 20
	// smallJournal is the journal size below which shrinking is not worthwhile.
	smallJournal = 2 << 20
)

// reclaim holds the state of space reclamation.
type reclaim struct {
	mu    sync.Mutex
	spans []emptied // sorted and disjoint
	step  uint64

	// Used only by Reclaim.
	throttle Throttle // may be nil
	written  uint64   // committed bytes at the last step
	idleFor  int      // consecutive idle steps
	cleaned  uint64   // committed bytes when the Raft state was last compacted
	shrunk   uint64   // committed bytes when the journal was last shrunk
}

// emptied is a span whose keys were mostly deleted.
type emptied struct {
	start, end  []byte
	first, last uint64 // first and last step in which it was marked
}

// MarkEmptied records that most of a span of replicated keys was deleted, so that Reclaim compacts
// it. It is cheap and safe for concurrent use.
func (st *State) MarkEmptied(start, end []byte) {
	invariant.Check(bytes.Compare(start, end) < 0, "MarkEmptied: start key %x is not below end key %x", start, end)
	c := &st.s.reclaim
	c.mu.Lock()
	defer c.mu.Unlock()
	e := emptied{start: bytes.Clone(start), end: bytes.Clone(end), first: c.step, last: c.step}
	// Merge overlapping spans, but not adjacent ones. A compaction frees space only when it
	// finishes, so compacting one large span would temporarily need much more disk space.
	lo, _ := slices.BinarySearchFunc(c.spans, e.start, func(s emptied, key []byte) int {
		if bytes.Compare(s.end, key) <= 0 {
			return -1
		}
		return 1
	})
	hi := lo
	for ; hi < len(c.spans) && bytes.Compare(c.spans[hi].start, e.end) < 0; hi++ {
		e.join(c.spans[hi])
	}
	c.spans = slices.Replace(c.spans, lo, hi, e)
	if len(c.spans) > maxEmptied {
		c.mergeAdjacent()
	}
}

// TableBytes estimates the disk space of a span of replicated keys.
func (st *State) TableBytes(start, end []byte) (int64, error) {
	sp := keys.SpanIn(keys.PrefixData, start, end)
	size, err := st.s.db.EstimateDiskUsage(sp.Lo, sp.Hi)
	return int64(size), err
}

// mergeAdjacent merges the spans in pairs.
func (c *reclaim) mergeAdjacent() {
	half := c.spans[:0]
	for i := 0; i < len(c.spans); i += 2 {
		e := c.spans[i]
		if i+1 < len(c.spans) {
			e.join(c.spans[i+1])
		}
		half = append(half, e)
	}
	clear(c.spans[len(half):])
	c.spans = half
}

func (e *emptied) join(o emptied) {
	if bytes.Compare(o.start, e.start) < 0 {
		e.start = o.start
	}
	if bytes.Compare(o.end, e.end) > 0 {
		e.end = o.end
	}
	e.first, e.last = min(e.first, o.first), max(e.last, o.last)
}

// due removes and returns the spans that have waited long enough.
func (c *reclaim) due() (list []emptied) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.step++
	c.spans = slices.DeleteFunc(c.spans, func(e emptied) bool {
		ready := c.step-e.last > quietSteps || c.step-e.first > maxWaitSteps
		if ready {
			list = append(list, e)
		}
		return ready
	})
	return list
}

// Throttle makes bulk work yield to requests; see package throttle.
type Throttle interface {
	Rate() float64
	Do(ctx context.Context, bytes int, work func() error) error
}

// ThrottleReclaim subjects Reclaim to a throttle, except while the disk is nearly full. Call it on
// the goroutine that calls Reclaim.
func (s *Store) ThrottleReclaim(t Throttle) { s.reclaim.throttle = t }

// Reclaim performs one step of space reclamation. The server calls it from one goroutine about once
// a second. It blocks while compacting, until ctx ends.
func (s *Store) Reclaim(ctx context.Context) error {
	for _, e := range s.reclaim.due() {
		pieces, err := s.divide(keys.SpanIn(keys.PrefixData, e.start, e.end), pieceBytes)
		for i := 0; i < len(pieces) && err == nil; i++ {
			err = s.compact(ctx, pieces[i])
		}
		if err != nil {
			return err
		}
	}
	if err := s.DeleteObsoleteSegments(); err != nil {
		return fmt.Errorf("delete obsolete journal segments in store %q: %w", s.o.Dir, err)
	}
	if !s.idle() {
		s.journal.setMinRewriteBytes(int64(s.segmentBytes()) / 2)
		return nil
	}
	s.journal.setMinRewriteBytes(smallJournal)
	if err := s.compactLogs(ctx); err != nil {
		return err
	}
	return s.shrinkWhenIdle()
}

// divide cuts a span where tables begin, into pieces of about the given size. A span that was
// merged from many ranges then yields as often as they would have.
func (s *Store) divide(sp keys.Span, size uint64) (pieces []keys.Span, _ error) {
	levels, err := s.db.SSTables(pebble.WithKeyRangeFilter(sp.Lo, sp.Hi))
	if err != nil {
		return nil, fmt.Errorf("list the tables of store %q: %w", s.o.Dir, err)
	}
	tables, compare := slices.Concat(levels...), cockroachkvs.Comparer.Compare
	slices.SortFunc(tables, func(a, b pebble.SSTableInfo) int {
		return compare(a.Smallest.UserKey, b.Smallest.UserKey)
	})
	sum := uint64(0)
	for _, t := range tables {
		at := t.Smallest.UserKey
		if sum >= size && compare(sp.Lo, at) < 0 && compare(at, sp.Hi) < 0 {
			pieces, sp.Lo, sum = append(pieces, keys.Span{Lo: sp.Lo, Hi: at}), at, 0
		}
		sum += t.Size
	}
	return append(pieces, sp), nil
}

func (s *Store) compact(ctx context.Context, sp keys.Span) error {
	t := s.reclaim.throttle
	if t == nil || s.ShortOfSpace() {
		return s.compactAt(ctx, sp, math.Inf(1))
	}
	// The pacer sees only writes, and a compaction of deleted data mostly reads.
	size, err := s.db.EstimateDiskUsage(sp.Lo, sp.Hi)
	if err != nil {
		return fmt.Errorf("estimate the deleted data in store %q: %w", s.o.Dir, err)
	}
	return t.Do(ctx, int(min(size, pieceBytes)),
		func() error { return s.compactAt(ctx, sp, t.Rate()) })
}

func (s *Store) compactAt(ctx context.Context, sp keys.Span, pace float64) error {
	s.pacer.setFloor(pace) // deleted data slows down reads
	defer s.pacer.setFloor(0)
	if err := s.db.Compact(ctx, sp.Lo, sp.Hi, false); err != nil {
		return fmt.Errorf("compact deleted data in store %q: %w", s.o.Dir, err)
	}
	return nil
}

// idle reports whether little has been written recently.
func (s *Store) idle() bool {
	c, written := &s.reclaim, s.metrics.commitBytes.Load()
	if written-c.written > idleBytes {
		c.idleFor = 0
	}
	c.written = written
	c.idleFor++
	return c.idleFor >= idleSteps
}

// compactLogs compacts the range-ID records once the bytes written since their last compaction are
// comparable to their size. Its cost is thus proportional to the writes, however many ranges there
// are.
func (s *Store) compactLogs(ctx context.Context) error {
	c := &s.reclaim
	if c.idleFor%idleSteps != 0 || c.written-c.cleaned < burstBytes {
		return nil
	}
	sp := keys.AllRanges()
	size, err := s.db.EstimateDiskUsage(sp.Lo, sp.Hi)
	if err != nil {
		return fmt.Errorf("estimate the size of the raft state in store %q: %w", s.o.Dir, err)
	}
	if size/2 > c.written-c.cleaned {
		return nil
	}
	c.cleaned = c.written
	return s.compact(ctx, sp)
}

// shrinkWhenIdle shrinks the journal once per idle period.
func (s *Store) shrinkWhenIdle() error {
	c := &s.reclaim
	if c.written-c.shrunk < burstBytes {
		return nil
	}
	c.shrunk = c.written
	return s.shrinkJournal()
}

// shrinkJournal flushes the memtable and starts a new segment, if that could free space.
// DeleteObsoleteSegments removes the earlier segments once the flush is done.
func (s *Store) shrinkJournal() error {
	log, shrunk := s.journal.log.Load(), &s.journal.shrunk
	written, last := log.Written(), shrunk.Load()
	small := log.Size() <= smallJournal || last > 0 && written-last <= smallJournal
	if small || s.diskFull.Waiting() {
		return nil
	}
	shrunk.Store(written)
	_, err := s.db.AsyncFlush()
	if err == nil {
		err = log.Rotate()
	}
	if err != nil {
		return fmt.Errorf("shrink the journal of store %q: %w", s.o.Dir, err)
	}
	return nil
}

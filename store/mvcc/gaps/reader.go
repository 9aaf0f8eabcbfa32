package gaps

import (
	"bytes"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// Reader follows the walks of one iterator. It tells them where to seek, and collects the gaps that
// they find. It is not safe for concurrent use.
//
// A position lies between two keys, and is named by the lowest key above it.
type Reader struct {
	cache   *Cache
	set     *Set
	gaps    *tree // as of Open; may be nil
	since   *commit
	resets  uint32
	found   []gap
	stepped int
	skipped bool

	ts      hlc.Timestamp
	reverse bool
	at      []byte // the walk's position; empty if unknown
	ahead   gap    // the next gap in its direction, if hasAhead
	// hasAhead is false once no gap is left.
	hasAhead bool

	// The current run consists of parts, followed by the keys of steps.
	parts   []gap
	steps   gap    // without its bounds, which are from and at
	from    []byte // the position before the first of steps
	runKeys int    // deleted keys of the run that were stepped over
}

// Open returns a Reader, which must be closed. Call it before opening the iterator, and after
// waiting for the writes that the iterator must see.
func (s *Set) Open(c *Cache) *Reader {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.readers++; s.last == nil {
		s.last = &commit{}
	}
	if s.shared == nil && s.gaps != nil {
		s.shared = s.gaps.Copy()
	}
	return &Reader{cache: c, set: s, gaps: s.shared, since: s.last, resets: s.resets}
}

// Start begins a walk at a position, which is empty if the span has no bound there. The walk may
// skip tombstones at or below ts. Start returns the position to seek, or nil to start normally. The
// result must not be modified.
func (r *Reader) Start(at []byte, ts hlc.Timestamp, reverse bool) (seek []byte) {
	r.endRun()
	r.ts, r.reverse, r.at = ts, reverse, append(r.at[:0], at...)
	if r.hasAhead = r.gaps != nil; !r.hasAhead {
		return nil
	}
	if len(at) == 0 && reverse {
		r.ahead, r.hasAhead = r.gaps.Max()
		return nil
	}
	r.findAhead()
	return r.skip()
}

// Pass moves past the walk's next key, and returns a position like Start. deleted is 0, unless the
// key's newest version is a tombstone with that timestamp, and the iterator hides no key.
func (r *Reader) Pass(key []byte, deleted hlc.Timestamp) (seek []byte) {
	if deleted == 0 || deleted > r.ts {
		r.endRun()
	} else {
		r.step(key, deleted)
	}
	r.at = appendPosition(r.at[:0], key, !r.reverse)
	if !r.hasAhead {
		return nil
	}
	return r.skip()
}

// Interrupt records that the iterator may move past a key without a call of Pass.
func (r *Reader) Interrupt() {
	r.endRun()
	r.at = r.at[:0]
}

// Stepped returns the number of deleted keys that the walks have stepped over.
func (r *Reader) Stepped() int { return r.stepped }

func appendPosition(dst, key []byte, above bool) []byte {
	if dst = append(dst, key...); above {
		dst = append(dst, 0)
	}
	return dst
}

func (r *Reader) step(key []byte, deleted hlc.Timestamp) {
	switch {
	case r.steps.keys > 0:
	case len(r.at) == 0:
		r.from = appendPosition(r.from[:0], key, r.reverse)
	default:
		// Include the empty space before the key, where the engine may have its own tombstones.
		r.from = append(r.from[:0], r.at...)
	}
	r.steps.ts = max(r.steps.ts, deleted)
	r.steps.keys++
	r.runKeys++
	r.stepped++
}

// closeSteps turns the steps into a part.
func (r *Reader) closeSteps() {
	if g := r.steps; g.keys > 0 {
		if g.start, g.end = bytes.Clone(r.from), bytes.Clone(r.at); r.reverse {
			g.start, g.end = g.end, g.start
		}
		r.parts, r.steps = append(r.parts, g), gap{}
	}
}

// edges returns a gap's bounds in the order in which the walk reaches them.
func (r *Reader) edges(g *gap) (near, far *[]byte) {
	if r.reverse {
		return &g.end, &g.start
	}
	return &g.start, &g.end
}

// reached reports whether the walk is at or beyond a position.
func (r *Reader) reached(position []byte) bool {
	order := bytes.Compare(r.at, position)
	return order == 0 || order < 0 == r.reverse
}

func (r *Reader) findAhead() {
	if r.reverse {
		r.ahead, r.hasAhead = lastBelow(r.gaps, r.at)
	} else {
		r.ahead, r.hasAhead = firstAbove(r.gaps, r.at)
	}
}

// skip moves across all adjacent gaps at the walk's position.
func (r *Reader) skip() (seek []byte) {
	for near, far := r.edges(&r.ahead); r.hasAhead && r.reached(*near); r.findAhead() {
		if r.reached(*far) {
			continue
		}
		if r.ahead.ts > r.ts && !canary.On(canary.GapServesOlderRead) {
			break
		}
		r.closeSteps()
		if !bytes.Equal(*near, r.at) {
			*near = bytes.Clone(r.at)
		}
		r.parts, r.skipped = append(r.parts, r.ahead), true
		seek, r.at = *far, append(r.at[:0], *far...)
	}
	return seek
}

const (
	// maxParts is the number of parts above which a run is worth joining, however few keys it has.
	maxParts = 16
	// tierRatio is how much larger an older part must be to remain a gap of its own.
	tierRatio = 4
	maxTiers  = 12
)

func (r *Reader) endRun() {
	if r.runKeys == 0 && len(r.parts) == 0 {
		return
	}
	if r.runKeys >= r.cache.MinKeys || len(r.parts) > maxParts {
		r.closeSteps()
		r.found = append(r.found, tiers(r.parts)...)
	}
	r.parts, r.steps, r.runKeys = r.parts[:0], gap{}, 0
}

// tiers joins the adjacent parts of a run, in place. It keeps a part apart from one that is much
// smaller and newer. A queue thus gets a logarithmic number of gaps, and a snapshot that lags
// behind its consumers steps over only the newest.
func tiers(parts []gap) []gap {
	dominates := func(a, b gap) bool { return a.keys > tierRatio*b.keys && a.ts < b.ts }
	join := func(separate func(a, b gap) bool) {
		joined := parts[:0]
		for _, g := range parts {
			for n := len(joined) - 1; n >= 0 && !separate(joined[n], g); n-- {
				g, joined = union(joined[n], g), joined[:n]
			}
			joined = append(joined, g)
		}
		parts = joined
	}
	join(func(a, b gap) bool { return dominates(a, b) || dominates(b, a) })
	if len(parts) > maxTiers { // writes have divided a gap into pieces of one age
		join(func(_, _ gap) bool { return false })
	}
	return parts
}

// union returns the gap that consists of two adjacent ones.
func union(a, b gap) gap {
	if bytes.Compare(a.start, b.start) > 0 {
		a, b = b, a
	}
	return gap{a.start, b.end, max(a.ts, b.ts), a.keys + b.keys}
}

// Written reports whether a key may have been written since the Reader was opened. It is slow, and
// meant for assertions.
func (r *Reader) Written(key []byte) (written bool) {
	s := r.set
	s.mu.Lock()
	defer s.mu.Unlock()
	s.writtenSince(r.cache, r.since, func(k []byte) { written = written || bytes.Equal(k, key) })
	return written || s.resets != r.resets
}

// Close adds the gaps that the walks have found to the Set.
func (r *Reader) Close() {
	r.endRun()
	c, s := r.cache, r.set
	s.mu.Lock()
	adds := len(r.found) > 0 && s.resets == r.resets
	if adds {
		for _, g := range r.found {
			s.add(c, g)
		}
		s.writtenSince(c, r.since, func(key []byte) { s.removeKey(c, key) })
	}
	if s.readers--; s.readers == 0 {
		s.last = nil
	}
	joins := adds && !s.listed
	s.used, s.listed = s.used || adds || r.skipped, s.listed || adds
	s.mu.Unlock()
	if joins {
		c.list(s)
	}
	if r.stepped > 0 {
		c.stepped.Add(uint64(r.stepped))
	}
	c.trim()
}

package ranges

import (
	"bytes"
	"slices"
	"sort"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// expiryIndex tells a leader where and when to look for expired keys. It divides the range into
// segments of a few dozen keys, and holds a lower bound on the expiries in each. An expiring key
// therefore costs a read of its segment and not of the range, and the index takes about two bytes
// per key. It is owned by the Raft worker.
//
// A write only lowers the bound of its segment, so segments grow until a sweep reads and divides
// them. A new index has one segment, which is due at once. That is how a leader finds the expiries
// after an election, a split or a merge: nothing is stored except the count in the statistics.
type expiryIndex struct {
	bounds   uint64 // state.bounds of the range
	end      []byte
	segments []mvcc.Segment // they tile the range
	next     int64          // a lower bound on all expiries, or 0 if there are none
	cursor   []byte         // where the next sweep starts, so that each segment gets its turn
	sweeping bool
	taken    []kv.Check // the segments of the last sweep, which have no bounds until it ends
}

func newExpiryIndex(s *state, now int64) *expiryIndex {
	return &expiryIndex{
		bounds: s.bounds, end: s.desc.GetEnd(), next: now,
		segments: []mvcc.Segment{{Start: s.desc.GetStart(), Due: now}},
	}
}

// find returns the position of the segment that holds key, or 0 for a key before the range.
func (x *expiryIndex) find(key []byte) int {
	return sort.Search(len(x.segments)-1, func(i int) bool {
		return bytes.Compare(x.segments[i+1].Start, key) > 0
	})
}

// endOf returns the end of the segment at a position.
func (x *expiryIndex) endOf(i int) []byte {
	if i+1 < len(x.segments) {
		return x.segments[i+1].Start
	}
	return x.end
}

// add records the expiry of a key.
func (x *expiryIndex) add(key []byte, expiry int64) {
	s := &x.segments[x.find(key)]
	s.Due, x.next = kv.Earlier(s.Due, expiry), kv.Earlier(x.next, expiry)
}

// dueSegment is a segment that a sweep has taken.
type dueSegment struct {
	mvcc.Segment
	position int
	end      []byte
	parts    []mvcc.Segment // the segments that replace it; nil if it was not read
}

// take returns up to limit segments that are due, in key order. It clears their bounds, which then
// collect the writes that the sweep's read may miss.
func (x *expiryIndex) take(now int64, limit int) (taken []dueSegment) {
	x.taken = nil
	for _, from := range [...]int{x.find(x.cursor), 0} {
		for i := from; i < len(x.segments) && len(taken) < limit; i++ {
			s := &x.segments[i]
			if s.Due == 0 || s.Due > now {
				continue
			}
			d := dueSegment{Segment: *s, position: i, end: x.endOf(i)}
			taken, s.Due = append(taken, d), 0
			x.taken = append(x.taken, kv.Check{Key: d.Start, End: d.end})
		}
		if len(taken) > 0 {
			break
		}
	}
	return taken
}

// replace puts back the segments from take.
func (x *expiryIndex) replace(taken []dueSegment) {
	for _, d := range slices.Backward(taken) {
		parts := d.parts
		if parts == nil {
			parts = []mvcc.Segment{d.Segment}
		}
		for i := range parts {
			parts[i].Due = kv.Earlier(parts[i].Due, x.segments[d.position].Due)
		}
		x.segments[d.position] = parts[0]
		x.segments = slices.Insert(x.segments, d.position+1, parts[1:]...)
	}
}

// compact recomputes next. It also joins pairs of segments if there are far more than the range's
// data needs, as happens when their keys have been deleted and collected.
func (x *expiryIndex) compact(stats *mvcc.Stats) {
	needed := 1 + stats.Versions/mvcc.SegmentKeys + stats.ValueBytes/mvcc.SegmentBytes
	if n := len(x.segments); int64(n) > 4*needed {
		joined := make([]mvcc.Segment, 0, (n+1)/2)
		for pair := range slices.Chunk(x.segments, 2) {
			due := kv.Earlier(pair[0].Due, pair[len(pair)-1].Due)
			joined = append(joined, mvcc.Segment{Start: pair[0].Start, Due: due})
		}
		x.segments = joined
	}
	x.next = 0
	for i := range x.segments {
		x.next = kv.Earlier(x.next, x.segments[i].Due)
	}
}

// indexExpiries keeps a ready leader's index up to date, given the batches with expiries that it
// has just applied. A range without expiries has no index. It must run on the Raft worker.
func (r *Replica) indexExpiries(s *state, batches [][]byte) {
	x, t := r.maint.expiry, r.table
	switch {
	case !s.mayExpire():
		r.dropExpiryIndex()
		return
	case x == nil || x.bounds != s.bounds:
		r.maint.expiry = newExpiryIndex(s, t.cfg.Physical.Wall())
		t.sweeps.schedule(r.id, r.maint.expiry.next)
		return
	}
	before := x.next
	var changes []mvcc.Change
	for _, batch := range batches {
		var err error
		if changes, err = mvcc.AppendChanges(changes[:0], batch); err != nil {
			t.cfg.Logger.Error("cannot decode applied changes", "range", r.id, "error", err)
		}
		for i := range changes {
			if c := &changes[i]; c.Expiry != 0 {
				x.add(c.Key, c.Expiry)
				t.sweeps.written.Add(1)
			}
		}
	}
	if x.next != before && !x.sweeping {
		t.sweeps.schedule(r.id, x.next)
	}
}

// dropExpiryIndex frees the index, if there is one. It must run on the Raft worker.
func (r *Replica) dropExpiryIndex() {
	if r.maint.expiry != nil {
		r.maint.expiry = nil
		r.table.sweeps.schedule(r.id, 0)
	}
}

// expiryMargin exceeds the lead of a hybrid clock over its wall clock, in milliseconds.
const expiryMargin = 6000

// expiresSoon reports whether the range may hold an expired value that is not deleted yet. A put
// must then look up the version that it replaces, to report the expiry to watchers.
func (r *Replica) expiresSoon() bool {
	x := r.maint.expiry
	return x != nil && x.next != 0 && x.next <= r.table.cfg.Physical.Wall()+expiryMargin &&
		!canary.On(canary.ExpiryHiddenByBlindPut)
}

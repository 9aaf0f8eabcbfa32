package ranges

import (
	"bytes"
	"errors"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// The validation of a span looks for newer versions and for expiries. The engine finds the former
// only by stepping through the span's keys in the memtables, and the latter through all its keys.
// That can cost far more than the read did: a listing passes whole directories with one seek each.
// A leader therefore reads only the keys that recentWrites and the expiry index point to.

// changeSearch is what a leader's memory says about some spans. The zero value knows nothing.
type changeSearch struct {
	spans    []kv.Check
	expiries []expirySearch // of each span; empty without an index

	remembers bool             // logs has every write since the read
	logs      [2][]loggedWrite // until they are sorted into written
	written   []string
}

// expirySearch is where to look for the expiries of a span.
type expirySearch struct {
	indexed bool       // otherwise the whole span must be read
	due     []kv.Check // the parts that may have a value which expires soon, or has expired
	later   int64      // a lower bound on the other expiries, or 0
}

// spanSearch is the part of a changeSearch for one span.
type spanSearch struct {
	expirySearch
	remembers bool
	written   []string
}

// planChangeSearch must run on a ready leader's Raft worker, after the wait for the writes to the
// spans. The index has their expiries by then, because Applied adds them before it releases any
// latch. Single keys need no plan.
func (r *Replica) planChangeSearch(spans []kv.Check, since hlc.Timestamp) (s changeSearch) {
	if !slices.ContainsFunc(spans, isSpan) {
		return s
	}
	if s.spans, s.remembers = spans, since >= r.recent.memFloor; s.remembers {
		s.logs = r.recent.loggedAfter(since)
	}
	if x := r.maint.expiry; x != nil && x.bounds == r.state.Load().bounds {
		soon := r.table.cfg.Physical.Wall() + expiryMargin
		s.expiries = make([]expirySearch, len(spans))
		for i, span := range spans {
			if isSpan(span) {
				s.expiries[i] = x.search(span, soon)
			}
		}
	}
	return s
}

func isSpan(c kv.Check) bool { return len(c.End) > 0 }

func (x *expiryIndex) search(span kv.Check, soon int64) expirySearch {
	s := expirySearch{indexed: true}
	add := func(start, end []byte) {
		start = slices.MaxFunc([][]byte{start, span.Key}, bytes.Compare)
		end = slices.MinFunc([][]byte{end, span.End}, bytes.Compare)
		switch n := len(s.due); {
		case bytes.Compare(start, end) >= 0:
		case n > 0 && bytes.Equal(s.due[n-1].End, start):
			s.due[n-1].End = end
		default:
			s.due = append(s.due, kv.Check{Key: start, End: end})
		}
	}
	for i, last := x.find(span.Key), x.find(span.End); i <= last; i++ {
		if due := x.segments[i].Due; due != 0 && due <= soon {
			add(x.segments[i].Start, x.endOf(i))
		} else {
			s.later = kv.Earlier(s.later, due)
		}
	}
	for i := 0; x.sweeping && i < len(x.taken); i++ {
		add(x.taken[i].Key, x.taken[i].End)
	}
	return s
}

// of returns the search for the span with an index. It runs off the Raft worker.
func (s *changeSearch) of(i int) (one spanSearch) {
	if len(s.spans) == 0 || !isSpan(s.spans[i]) {
		return one
	}
	if len(s.expiries) > 0 {
		one.expirySearch = s.expiries[i]
	}
	s.sortLogs()
	from, _ := slices.BinarySearch(s.written, string(s.spans[i].Key))
	to, _ := slices.BinarySearch(s.written, string(s.spans[i].End))
	one.remembers, one.written = s.remembers, s.written[from:to]
	return one
}

// sortLogs leaves out the keys before and after all spans, which are usually most.
func (s *changeSearch) sortLogs() {
	if len(s.logs[0])+len(s.logs[1]) == 0 {
		return
	}
	var start, end string
	for _, c := range s.spans {
		if isSpan(c) && (end == "" || string(c.Key) < start) {
			start = string(c.Key)
		}
		end = max(end, string(c.End))
	}
	for _, log := range s.logs {
		for _, w := range log {
			if start <= w.key && w.key < end {
				s.written = append(s.written, w.key)
			}
		}
	}
	slices.Sort(s.written)
	s.written, s.logs = slices.Compact(s.written), [2][]loggedWrite{}
}

// changesSince reports whether a key or span has a version above since. If not, it also returns the
// earliest expiry of the values that a read at since saw, or a lower bound that is seconds away. It
// runs off the Raft worker.
func (r *Replica) changesSince(
	c kv.Check, since hlc.Timestamp, s spanSearch,
) (newer bool, expiry int64, err error) {
	whole := []kv.Check{{Key: c.Key, End: endOf(&c)}}
	if !s.indexed && r.state.Load().mayExpire() {
		s.due = whole
	}
	// Look for expiries first. If a tombstone hides one, the search for versions finds it. That
	// search covers the same parts, because the tombstone may be newer than the plan.
	if expiry, err = r.nextExpiry(whole[0], s.due, since); err != nil {
		return false, 0, err
	}
	parts := whole
	if s.remembers {
		parts = slices.Clip(s.due)
	}
	for i := 0; i < len(s.written) && !newer && err == nil; i++ {
		key := []byte(s.written[i])
		newer, err = r.hasNewer(kv.Check{Key: key, End: append(slices.Clip(key), 0)}, since)
	}
	for i := 0; i < len(parts) && !newer && err == nil; i++ {
		newer, err = r.hasNewer(parts[i], since)
	}
	return newer, kv.Earlier(expiry, s.later), err
}

// nextExpiry returns the earliest expiry after since in some parts of a span.
func (r *Replica) nextExpiry(span kv.Check, parts []kv.Check, since hlc.Timestamp) (int64, error) {
	if len(parts) == 0 {
		return 0, nil
	}
	it, err := r.openSpan(span.Key, span.End)
	if err != nil {
		return 0, err
	}
	var expiry, next int64
	for i := 0; i < len(parts) && err == nil; i++ {
		next, err = it.NextExpiry(parts[i].Key, parts[i].End, since)
		expiry = kv.Earlier(expiry, next)
	}
	return expiry, errors.Join(err, it.Close())
}

func (r *Replica) hasNewer(span kv.Check, since hlc.Timestamp) (bool, error) {
	g := r.openGaps(span.Key, span.End)
	if g != nil {
		defer g.Close()
	}
	return mvcc.Newer(r.table.cfg.Store.State().DB(), span.Key, span.End, since, g)
}

package ranges

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"

	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store"
)

// Marks returns the marks from a key on, up to limit, in key order. It is safe for concurrent use.
func (t *Table) Marks(from []byte, limit int) []dormant.Mark {
	entries := t.dormancy.marks.Within(from, []byte{kv.EndPrefix}, limit)
	marks := make([]dormant.Mark, len(entries))
	for i, e := range entries {
		marks[i] = e.Mark
	}
	return marks
}

// MarkOf returns the mark of a dormant replica, or "". It is safe for concurrent use.
func (t *Table) MarkOf(id ids.RangeID) dormant.Mark {
	if e := t.dormancy.marks.Get(id); e != nil {
		return e.Mark
	}
	return ""
}

// wakerOf returns the node that should get the next request for a dormant range, or 0 if the range
// has too few live voters.
func (t *Table) wakerOf(e *dormant.Entry) ids.NodeID {
	if !t.dormancy.marks.MayElect(e) {
		return 0
	}
	waker := e.Mark.Header().Leader
	if waker != t.cfg.Node && !t.host.IsLive(waker) {
		waker = t.cfg.Node
	}
	if better := t.betterLeaders(e.Mark, waker); len(better) > 0 {
		return better[0]
	}
	return waker
}

// readStored reads a dormant replica into a Replica that is in no table and has no group.
func (t *Table) readStored(e *dormant.Entry) (*Replica, error) {
	h := e.Mark.Header()
	rs, err := t.cfg.Store.State().Replica(h.Range)
	if err == nil && rs == nil {
		err = ErrNoReplica
	}
	if err != nil {
		return nil, fmt.Errorf("read the dormant replica of %v: %w", h.Range, err)
	}
	r, s := &Replica{id: h.Range, self: rs.Replica, table: t}, newState(rs)
	s.lead.term = s.term
	r.state.Store(s)
	return r, nil
}

// describeDormant is Describe for a dormant replica.
func (t *Table) describeDormant(
	e *dormant.Entry, done func(*adminpb.ReplicaInfo, *adminpb.RangeInfo, bool),
) {
	r, err := t.readStored(e)
	if err != nil {
		r = t.viewOf(e)
	}
	s := r.state.Load()
	finish := func(replica *adminpb.ReplicaInfo, info *adminpb.RangeInfo, ok bool) {
		if replica.RaftState = "dormant"; err != nil {
			replica.Error = err.Error()
		}
		info.Dormant, info.LeaderNode = true, uint64(t.wakerOf(e))
		done(replica, info, ok)
	}
	t.host.DescribeDormantLog(r.id, func(log store.Retained) {
		r.describe(multiraft.Status{
			Term: s.term, Commit: s.applied, Applied: s.applied, LastIndex: s.applied,
			FirstIndex: cmp.Or(log.First, s.applied+1), LogBytes: log.Bytes,
		}, finish)
	})
}

// surveyDormant describes dormant replicas for the recovery planner. One whose mark a majority
// confirms serves reads, and would elect a leader.
func (t *Table) surveyDormant(
	entries []*dormant.Entry, found func(int, *adminpb.SurveyedReplica),
) {
	t.dormancy.marks.Confirm(entries, t.cfg.Clock.NowOrLast(), func(outcomes []dormant.Outcome) {
		t.cfg.FullScan(func() {
			for i, e := range entries {
				found(i, t.surveyMark(e, outcomes[i]))
			}
		})
	})
}

func (t *Table) surveyMark(e *dormant.Entry, outcome dormant.Outcome) *adminpb.SurveyedReplica {
	r, err := t.readStored(e)
	if err != nil {
		r = t.viewOf(e)
	}
	s := r.state.Load()
	found := r.surveyState(s)
	found.LastIndex, found.LastTerm = uint64(s.applied), uint64(s.term)
	switch c := found.Copy; {
	case err != nil:
		c.Error = err.Error()
	case outcome == dormant.Confirmed:
		c.Serves, c.Range.LeaderNode = true, uint64(e.Mark.Header().Leader)
	case outcome == dormant.Disputed:
		t.replica(r.id)
		c.Error = "it is being loaded"
	}
	return found
}

// eachMark visits the marks in key order, without holding a lock, until visit returns false.
func (t *Table) eachMark(visit func(*dormant.Entry) bool) {
	const page = 1024
	for from := []byte(nil); ; {
		entries := t.dormancy.marks.Within(from, []byte{kv.EndPrefix}, page)
		for _, e := range entries {
			if !visit(e) {
				return
			}
		}
		if len(entries) < page {
			return
		}
		from = []byte(entries[page-1].Mark.End())
	}
}

// pageWithin returns the wanted replicas and the marks that overlap the first part of [start, end):
// at most limit of each, in key order. next is where that part ends, or nil if it is the whole
// span.
func (t *Table) pageWithin(
	start, end []byte, limit int, wanted func(*state) bool,
) (replicas []*Replica, entries []*dormant.Entry, next []byte) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	if entries = t.dormancy.marks.Within(start, end, limit+1); len(entries) > limit {
		entries, next = entries[:limit], []byte(entries[limit].Mark.Start())
		end = next
	}
	t.mu.spans.visit(start, end, func(r *Replica) bool {
		switch s := r.state.Load(); {
		case !wanted(s):
		case len(replicas) == limit:
			next = s.desc.GetStart()
			return false
		default:
			replicas = append(replicas, r)
		}
		return true
	})
	for next != nil && len(entries) > 0 && entries[len(entries)-1].Mark.Start() >= string(next) {
		entries = entries[:len(entries)-1]
	}
	return replicas, entries, next
}

// listWithin returns the first local ranges that overlap a span and are wanted, in key order. It
// loads nothing.
func (t *Table) listWithin(
	start, end []byte, limit int, wanted func(*state) bool, wantedMark func(*dormant.Entry) bool,
) (list []ids.RangeID) {
	const pageSize = 1024
	for more := true; more && len(list) < limit; more = start != nil {
		replicas, entries, next := t.pageWithin(start, end, pageSize, wanted)
		byStart := map[string]ids.RangeID{}
		for _, r := range replicas {
			byStart[string(r.descriptor().GetStart())] = r.id
		}
		for _, e := range entries {
			if wantedMark(e) {
				byStart[e.Mark.Start()] = e.Mark.Header().Range
			}
		}
		for _, key := range slices.Sorted(maps.Keys(byStart)) {
			list = append(list, byStart[key])
		}
		start = next
	}
	return list[:min(limit, len(list))]
}

// AwaitAvailability calls done once Describe tells whether the ranges can serve, which the recovery
// planner relies on. That takes an election for a mark that a voter disputes, and for a replica
// that has just been loaded: until then, it would seem to have lost its quorum.
func (t *Table) AwaitAvailability(list []ids.RangeID, done func()) {
	var left atomic.Int64
	left.Store(int64(len(list)) + 1)
	finishOne := func(*Replica) {
		if left.Add(-1) == 0 {
			done()
		}
	}
	for _, id := range list {
		_, e := t.peekID(id)
		if e == nil {
			t.whenAwake(id, finishOne)
			continue
		}
		t.dormancy.marks.Confirm([]*dormant.Entry{e}, t.cfg.Clock.NowOrLast(),
			func(outcomes []dormant.Outcome) {
				if outcomes[0] == dormant.Disputed {
					t.cfg.Execute(func() { t.whenAwake(id, finishOne) })
				} else {
					finishOne(nil)
				}
			})
	}
	finishOne(nil)
}

package ranges

import (
	"time"

	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// A watch on adjacent dormant ranges delivers no changes. It starts only if the replicas have none
// after its position, and then advances as far as their marks are confirmed, which proves that none
// will appear. It ends as soon as a range is loaded here. A range with changes to deliver, or with
// a reason to refuse the watch, is loaded, and its leader does that.

// watchDormant starts a watch whose first range is dormant. It runs off the caller's goroutine,
// because it may read from disk.
func (t *Table) watchDormant(w *Watch) {
	marks := t.dormancy.marks
	entries, next := marks.Within(w.start, w.end, kv.MaxDormantRanges), string(w.start)
	for _, e := range entries {
		if e.Mark.Start() > next {
			break
		}
		if !t.isUnchanged(e, w) {
			w.endDormant(e, dormant.Disputed)
			return
		}
		next = e.Mark.End()
	}
	if next < string(w.end) {
		w.refuse(needsLeader(next))
		return
	}
	now, err := t.cfg.Clock.Now()
	if err != nil {
		w.refuse(clockError(err))
		return
	}
	// If a replica was loaded while isUnchanged read it, its mark is not confirmed.
	marks.Follow(entries, now, func(f *dormant.Follower) {
		if w.follower.Store(f); w.stopped.Load() {
			f.Stop()
		}
		w.wake()
	}, w.endUnconfirmed)
}

// The watch of a range that has just gone to sleep returns at once, and may overtake the leader's
// notice. Loading the range again would give the busy follower more to do, so for noticeWait the
// client retries instead, every noticeRetry.
const noticeWait, noticeRetry = 3 * time.Second, 100 * time.Millisecond

// endUnconfirmed ends or refuses a watch because a mark is not confirmed.
func (w *Watch) endUnconfirmed(e *dormant.Entry, why dormant.Outcome) {
	t := w.table
	asleep := t.cfg.Physical.Wall() - e.Mark.Header().Newest.Wall()
	if why == dormant.Disputed && asleep >= 0 && asleep < noticeWait.Milliseconds() &&
		t.dormancy.marks.Has(e) {
		millis := uint32(noticeRetry.Milliseconds())
		w.refuse(&kv.Response{Code: kv.CodeUnavailable, RetryAfterMillis: millis})
		return
	}
	w.endDormant(e, why)
}

// isUnchanged reports whether a dormant range may be watched, and has no change for the watch.
func (t *Table) isUnchanged(e *dormant.Entry, w *Watch) bool {
	if w.backup && e.Mark.Header().Newest <= w.at {
		return true // the GC threshold is lower still, and no mode applies
	}
	c := e.Mark.Decode()
	s := stateOfMark(c)
	start, end := max(e.Mark.Start(), string(w.start)), min(e.Mark.End(), string(w.end))
	if w.at < s.thresholdBefore([]byte(end)) || w.refuseByMode(s) != nil {
		return false
	}
	index, err := mvcc.IndexChanges(t.cfg.Store.State().DB(), []byte(start), []byte(end), w.at,
		c.Newest, 1)
	return err == nil && len(index.Changes) == 0 && index.Upto >= c.Newest
}

func needsLeader(key string) *kv.Response {
	return &kv.Response{Code: kv.CodeWrongRange, Count: kv.Dormant, ResumeKey: []byte(key)}
}

// endDormant ends or refuses a watch because of one of its ranges.
func (w *Watch) endDormant(e *dormant.Entry, why dormant.Outcome) {
	t := w.table
	if why == dormant.Unreachable { // the client looks for a node that reaches a majority
		w.refuse(&kv.Response{Code: kv.CodeNotLeader, Count: kv.Dormant})
		return
	}
	// Load the range first, or the client would come back to the same mark.
	t.cfg.Execute(func() {
		resp := needsLeader(max(e.Mark.Start(), string(w.start)))
		if t.dormancy.marks.Has(e) {
			if _, refusal := t.loadForRequest(e); refusal != nil {
				resp = refusal
			}
		}
		w.refuse(resp)
	})
}

// nextDormant is Next for a watch with a follower. Only Next and Positions access such a watch.
func (w *Watch) nextDormant() *kv.Response {
	if w.confirmed {
		return nil
	}
	w.confirmed = true
	return &kv.Response{Timestamp: w.at, Count: kv.Dormant}
}

// dormantPosition is the result of Positions for a watch with a follower.
func (w *Watch) dormantPosition(f *dormant.Follower, now hlc.Timestamp) hlc.Timestamp {
	if at := f.Position(now); at > 0 && w.confirmed {
		return max(at, w.at)
	}
	return 0
}

// keepsLoaded reports whether the buffer has a watch that must not be ended for the sake of memory:
// one that is still reading.
func (t *changeBuffer) keepsLoaded() (keeps bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.watches.All(func(w *Watch) { keeps = keeps || !w.idle })
	return keeps || len(t.applied)+len(t.open) > 0
}

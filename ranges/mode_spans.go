package ranges

import (
	"bytes"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges/descriptor"
)

// A restore of a prefix closes that prefix in every range that holds a part of it, then writes, and
// then reopens it (kv.FlagSpan). The record is in the replicated state, so snapshots, restarts and
// new leaders have it. It is independent of the mode, and a request must pass both. Watches,
// exports and the deletion of expired keys ignore it, and so does the holder of the mode.
//
// # Why no client writes between the restore's writes
//
// Closing takes the steps of a change of the mode (mode.go): it waits for every evaluated write and
// every lock, and later writes check the record under their latches. The restore begins to write
// only when all ranges are closed, and reopens the first one only after its last write.
//
// # Why no client reads a part of the restore
//
// A get or scan checks the record last, after it has its data, whatever served it. The entry is
// published before any later write is visible, so a read that has seen a write of the restore finds
// the prefix closed, or reopened.
//
// Closing advances each leader's clock to the record's After, so all writes of the restore are
// above that. Before is at or above them all. A read at or below After therefore sees none of them,
// a read at or above Before sees all, and a reopened record refuses the reads in between.
//
// A follower that lacks the closing entry serves only timestamps that the leader had closed before
// it answered. The restore has adopted the clocks in all those answers before it writes, so such a
// read is below its writes in every range. A dormant replica's mark has no records. It says only
// which reads they might refuse, and those load the range.
//
// Validating a transaction's earlier reads needs no check. If it succeeds, the restore has not
// changed those keys, and the transaction is ordered before it.
//
// # Splits, merges and stale requests
//
// A split copies the records, and a merge unites them. A record speaks for its whole prefix, even
// for keys that a merge brings later. If it is closed, the restore has yet to visit those keys, and
// latches them then. If it is reopened, the restore has finished.
//
// The epoch is a timestamp, and each run of a restore takes a new one. A record replaces the closed
// records within its prefix that have no higher epoch, and an ingest needs a closed record of its
// own epoch. A run that was only paused can therefore neither write, close nor reopen once another
// has taken over. A reopened record is dropped when the GC threshold passes it, and the threshold
// then refuses both its reads and its epoch.

// maxReopenedSpans limits the reopened records of a range, because they are written with each
// applied state. Beyond it, the oldest two become one that refuses the reads of both, and more.
const maxReopenedSpans = 8

// closedSpans is a range's records, oldest first. The slice and its elements are immutable.
type closedSpans []*metapb.ClosedSpan

func isClosed(c *metapb.ClosedSpan) bool { return c.Before == 0 }

// overlapsSpan reports whether a record covers any of [start, end), or start if end is empty.
func overlapsSpan(c *metapb.ClosedSpan, start, end []byte) bool {
	if bytes.HasPrefix(start, c.Prefix) {
		return true
	}
	return bytes.Compare(start, c.Prefix) < 0 && bytes.Compare(c.Prefix, end) < 0
}

// replaces reports whether next makes old obsolete.
func replaces(next, old *metapb.ClosedSpan) bool {
	return isClosed(old) && next.Epoch >= old.Epoch && bytes.HasPrefix(old.Prefix, next.Prefix)
}

// with returns the records after a change. A record inherits the start of those that it replaces,
// whose restores may have written since then.
func (all closedSpans) with(added *metapb.ClosedSpan) (next closedSpans) {
	added = proto.CloneOf(added)
	for _, old := range all {
		switch {
		case proto.Equal(old, added):
		case replaces(added, old):
			added.After = min(added.After, old.After)
		case replaces(old, added), !isClosed(old) && old.Epoch == added.Epoch &&
			bytes.Equal(old.Prefix, added.Prefix):
			after, before := min(added.After, old.After), max(added.Before, old.Before)
			added = proto.CloneOf(old)
			added.After, added.Before = after, before
		default:
			next = append(next, old)
		}
	}
	return append(next, added).bounded()
}

// bounded applies maxReopenedSpans. The combined record has no epoch, so it replaces no other.
func (all closedSpans) bounded() closedSpans {
	var reopened []int
	for i, c := range all {
		if !isClosed(c) {
			reopened = append(reopened, i)
		}
	}
	if len(reopened) <= maxReopenedSpans {
		return all
	}
	a, b, shared := all[reopened[0]], all[reopened[1]], 0
	for shared < min(len(a.Prefix), len(b.Prefix)) && a.Prefix[shared] == b.Prefix[shared] {
		shared++
	}
	all[reopened[0]] = &metapb.ClosedSpan{
		Prefix: a.Prefix[:shared], After: min(a.After, b.After), Before: max(a.Before, b.Before),
	}
	return slices.Delete(all, reopened[1], reopened[1]+1)
}

// within returns the records that still matter to a range.
func (all closedSpans) within(d *metapb.RangeDescriptor, threshold hlc.Timestamp) (l closedSpans) {
	for _, c := range all {
		if (isClosed(c) || hlc.Timestamp(c.Before) >= threshold) &&
			descriptor.Overlaps(c.Prefix, kv.PrefixEnd(c.Prefix), d.GetStart(), d.GetEnd()) {
			l = append(l, c)
		}
	}
	return l
}

// closedAt returns a closed record that overlaps a span or a key, or nil.
func (all closedSpans) closedAt(start, end []byte) *metapb.ClosedSpan {
	for _, c := range all {
		if isClosed(c) && overlapsSpan(c, start, end) {
			return c
		}
	}
	return nil
}

// hide reports whether a timestamp may show a part of a finished restore, in a span or a key.
func (all closedSpans) hide(start, end []byte, ts hlc.Timestamp) bool {
	return slices.ContainsFunc(all, func(c *metapb.ClosedSpan) bool {
		return c.After < uint64(ts) && uint64(ts) < c.Before && overlapsSpan(c, start, end)
	})
}

// readsForLeader returns what a dormant replica's mark says about the mode and the records: whether
// any current read may be refused, and the timestamp below which a read of the past may be.
func (s *state) readsForLeader() (all bool, below hlc.Timestamp) {
	all, below = s.offline(), hlc.Timestamp(s.mode.GetNotBefore())
	for _, c := range s.spans {
		all, below = all || isClosed(c), max(below, hlc.Timestamp(c.Before))
	}
	return all, below
}

func (s *state) applySpan(body []byte) error {
	c := &metapb.ClosedSpan{}
	if err := proto.Unmarshal(body, c); err != nil {
		return fmt.Errorf("decode the closed span: %w", err)
	}
	s.spans = s.spans.with(c)
	return nil
}

func checkSpanChange(t *Table, req *kv.Request) *kv.Response {
	var c metapb.ClosedSpan
	switch {
	case proto.Unmarshal(req.Value, &c) != nil || len(c.Prefix) == 0 ||
		len(c.Prefix) > kv.MaxClosedPrefix || c.Prefix[0] != kv.UserPrefix || c.Epoch == 0 ||
		!bytes.HasPrefix(req.Key, c.Prefix) || c.After > c.Epoch ||
		!isClosed(&c) && c.Before < c.Epoch || max(c.Epoch, c.Before) > uint64(req.Timestamp):
		return invalid("the closed span is malformed")
	case !t.cfg.Store.Identity().Allows(version.ClosedSpans):
		// Not final, because this node may be about to learn of the upgrade.
		return unavailable("this cluster cannot close a prefix yet: run flotilla upgrade finalize")
	}
	return nil
}

// outdates reports whether a change comes from a run of a restore that has ended.
func (s *state) outdates(c *metapb.ClosedSpan) bool {
	return isClosed(c) && hlc.Timestamp(c.Epoch) < s.threshold ||
		slices.ContainsFunc(s.spans, func(old *metapb.ClosedSpan) bool {
			later := old.Epoch > c.Epoch || old.Epoch == c.Epoch && isClosed(c) && !isClosed(old)
			return later && bytes.HasPrefix(c.Prefix, old.Prefix)
		})
}

func restoreSuperseded() *kv.Response {
	return invalid("another command has taken over or abandoned this restore: see flotilla health")
}

// closedError returns the refusal of a closed record. It is final, so that the waiting calls of one
// application cannot use up what a client or a node has for the others.
func closedError(c *metapb.ClosedSpan) *kv.Response {
	return &kv.Response{
		Code: kv.CodeReadOnly, Count: kv.ByMode, RetryAfterMillis: retryMillis,
		Message: fmt.Sprintf("the prefix %s refuses reads and writes while it is being restored: retry later; if the restore was interrupted, an administrator must repeat it, or run flotilla restore --abandon with that --prefix", humanize.Key(c.Prefix)),
	}
}

func insideRestore() *kv.Response {
	return &kv.Response{
		Code:    kv.CodeBelowThreshold,
		Message: "the keys were being restored at that version: read an earlier or a later one",
	}
}

// refuseClosed returns nil if the records allow a latched write.
func (w *write) refuseClosed(s *state) *kv.Response {
	if s.spans == nil || w.req.Epoch != 0 {
		return nil
	}
	for i := range w.ops {
		if c := s.spans.closedAt(w.ops[i].key, nil); c != nil {
			return closedError(c)
		}
	}
	return nil
}

// refuseSpanWrite returns nil if the mode and the records allow a page of a range deletion or an
// ingest, whose latch ends at end. Both choose their keys at the request's timestamp.
func (s *state) refuseSpanWrite(req *kv.Request, end string) *kv.Response {
	if resp := s.refuseByMode(req, req.Key); resp != nil {
		return resp
	}
	if epoch := req.RestoreEpoch(); epoch != 0 {
		held := slices.ContainsFunc(s.spans, func(c *metapb.ClosedSpan) bool {
			return isClosed(c) && c.Epoch == epoch && bytes.HasPrefix(req.Key, c.Prefix)
		})
		if !held {
			return restoreSuperseded()
		}
		return nil
	}
	if s.spans == nil || req.Epoch != 0 {
		return nil
	}
	if c := s.spans.closedAt(req.Key, []byte(end)); c != nil {
		return closedError(c)
	}
	if s.spans.hide(req.Key, []byte(end), req.Timestamp) {
		return insideRestore()
	}
	return nil
}

// applySpans returns a read's response, or what the records put in its place.
func (rd *read) applySpans(s *state, resp *kv.Response) *kv.Response {
	req := rd.req
	if resp.Code != kv.CodeOK && resp.Code != kv.CodeNotFound || req.Epoch != 0 ||
		req.Verb != kv.VerbGet && req.Verb != kv.VerbScan {
		return resp
	}
	start, end := rd.start, rd.end
	if resp.More && req.Flags&kv.FlagReverse != 0 { // a page says nothing of the keys beyond it
		start = resp.ResumeKey
	} else if resp.More {
		end = resp.ResumeKey
	}
	switch c := s.spans.closedAt(start, end); {
	case c != nil && rd.follower: // the leader may have reopened the prefix
		return rd.r.notLeader(false)
	case c != nil:
		return closedError(c)
	case !s.spans.hide(start, end, rd.ts):
		return resp
	case req.Timestamp == 0: // it began before the prefix was reopened
		return overloaded()
	}
	return insideRestore()
}

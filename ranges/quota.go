package ranges

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"sort"
	"sync/atomic"

	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// The placement driver names the prefixes that have reached their quota (placement/quotas.go). All
// nodes keep that list, and it applies to keys, so it holds across splits and leader changes. A
// full prefix refuses new data and shortens its GC window, as a full disk does. Unlike a full disk,
// it keeps the history that backups and scans need: one team must not be able to end those.
//
// A second list has the prefixes that only shorten their GC window, so that overwrites and expiring
// keys do not fill a quota in the first place.

const (
	// In a full prefix, a range is collected once 1/fullPrefixShare of it is garbage, because a
	// team may delete just enough to get below its quota.
	fullPrefixShare = 256
	// A prefix that still takes writes would be scanned continuously at that share.
	shortHistoryShare = 64
)

// prefixSet is an immutable set of prefixes with quotas. A nil set is empty.
type prefixSet struct {
	byPrefix  map[string]*metapb.QuotaState
	outermost []*metapb.QuotaState // those that are not inside another, in key order
}

// newPrefixSet takes the prefixes in key order.
func newPrefixSet(states []*metapb.QuotaState) *prefixSet {
	if len(states) == 0 {
		return nil
	}
	set := &prefixSet{byPrefix: map[string]*metapb.QuotaState{}}
	for _, q := range states {
		set.byPrefix[string(q.Prefix)] = q
		n := len(set.outermost)
		if n == 0 || !bytes.HasPrefix(q.Prefix, set.outermost[n-1].Prefix) {
			set.outermost = append(set.outermost, q)
		}
	}
	return set
}

// get returns the state of exactly this prefix, or nil.
func (f *prefixSet) get(prefix []byte) *metapb.QuotaState {
	if f == nil {
		return nil
	}
	return f.byPrefix[string(prefix)]
}

// SetQuotaStates takes the driver's list, in key order. A prefix below its quota is in that list
// only if the driver lacks some of its reports, and then stays full if it was. Calls must not
// overlap.
func (t *Table) SetQuotaStates(states []*metapb.QuotaState) {
	var full []*metapb.QuotaState
	for _, q := range states {
		if q.SizeBytes < q.LimitBytes {
			old := t.full.Load().get(q.Prefix)
			q = &metapb.QuotaState{
				Prefix: q.Prefix, LimitBytes: q.LimitBytes, SizeBytes: old.GetSizeBytes(),
				HistoryBytes: old.GetHistoryBytes(),
			}
		}
		if q.SizeBytes >= q.LimitBytes {
			full = append(full, q)
		}
	}
	t.replacePrefixes(&t.full, full)
}

// SetShortHistory takes the prefixes that must keep old versions only briefly although they are not
// full, in key order. Calls must not overlap.
func (t *Table) SetShortHistory(states []*metapb.QuotaState) {
	t.replacePrefixes(&t.shortHistory, states)
}

// replacePrefixes stores a set, and has the ranges of its new prefixes check wantsCollection.
func (t *Table) replacePrefixes(set *atomic.Pointer[prefixSet], states []*metapb.QuotaState) {
	old := set.Swap(newPrefixSet(states))
	added := newPrefixSet(slices.DeleteFunc(slices.Clone(states),
		func(q *metapb.QuotaState) bool { return old.get(q.Prefix) != nil }))
	if added == nil {
		return
	}
	for _, r := range t.all() {
		if s := r.state.Load(); s.leads() && added.covers(s) {
			t.revisit(r.id)
		}
	}
}

// FullPrefixes returns the prefixes that refuse new data, in key order.
func (t *Table) FullPrefixes() []*metapb.QuotaState {
	full := t.full.Load()
	if full == nil {
		return nil
	}
	return slices.SortedFunc(maps.Values(full.byPrefix), func(a, b *metapb.QuotaState) int {
		return bytes.Compare(a.Prefix, b.Prefix)
	})
}

// of returns the prefix that has an internal key, or nil.
func (f *prefixSet) of(key []byte) *metapb.QuotaState {
	if f == nil || len(key) == 0 || key[0] != kv.UserPrefix {
		return nil
	}
	after := sort.Search(len(f.outermost), func(i int) bool {
		return bytes.Compare(f.outermost[i].Prefix, key[1:]) > 0
	})
	if after == 0 || !bytes.HasPrefix(key[1:], f.outermost[after-1].Prefix) {
		return nil
	}
	return f.outermost[after-1]
}

// grownBy returns a prefix to which a write would add data, or nil.
func (f *prefixSet) grownBy(req *kv.Request) *metapb.QuotaState {
	if req.Verb == kv.VerbIngest {
		for rest := req.Value; len(rest) > 0; {
			var row rows.Row
			row, rest, _ = rows.Cut(rest) // checkIngest has validated the rows
			if q := f.of(row.Key); q != nil && !row.Deleted {
				return q
			}
		}
		return nil
	}
	if req.Verb.Keys() != kv.KeysOfOps {
		return f.of(req.Key)
	}
	i := slices.IndexFunc(req.Ops, func(o kv.Op) bool { return !o.Delete && f.of(o.Key) != nil })
	if i < 0 {
		return nil
	}
	return f.of(req.Ops[i].Key)
}

// refuseOverQuota refuses new data in a full prefix. Restores and standbys are exempt.
func (t *Table) refuseOverQuota(req *kv.Request) *kv.Response {
	full := t.full.Load()
	if full == nil || req.ExceedsQuota || req.Epoch != 0 || t.verbs[req.Verb].frees(req) {
		return nil
	}
	q := full.grownBy(req)
	if q == nil {
		return nil
	}
	remedy := "Delete data, or have an administrator raise the quota"
	if q.FilledByHistory() {
		remedy = fmt.Sprintf("Of that, %s is old versions, which are kept for a minute unless a backup or a scan needs them. Retry later, overwrite less often, or have an administrator raise the quota", humanize.Bytes(q.HistoryBytes))
	}
	return &kv.Response{
		Code: kv.CodeReadOnly, Count: kv.ByQuota, RetryAfterMillis: retryMillis,
		Message: fmt.Sprintf("no space for new data: the prefix %q holds %s, and its quota is %s. %s; reads and deletions still work",
			q.Prefix, humanize.Bytes(q.SizeBytes), humanize.Bytes(q.LimitBytes), remedy),
	}
}

// covers reports whether all of a range's keys are in one of the prefixes. An offline cluster does
// not count, because deleting there frees nothing for its users.
func (f *prefixSet) covers(s *state) bool {
	q := f.of(s.desc.GetStart())
	return q != nil && !s.offline() &&
		bytes.Compare(s.desc.GetEnd(), kv.PrefixEnd(kv.UserKey(nil, q.Prefix))) <= 0
}

func (r *Replica) inFullPrefix(s *state) bool { return r.table.full.Load().covers(s) }

// quotaNeedsSpace reports whether the range keeps old versions only briefly because of a quota.
func (r *Replica) quotaNeedsSpace(s *state) bool {
	return r.inFullPrefix(s) || r.table.shortHistory.Load().covers(s)
}

// quotaWantsCollection reports whether a quota justifies a pass for less garbage than usual.
func (r *Replica) quotaWantsCollection(s *state) bool {
	garbage := s.data.Stats.GarbageBytes
	return garbage*fullPrefixShare > s.size() && r.inFullPrefix(s) ||
		garbage*shortHistoryShare > s.size() && r.table.shortHistory.Load().covers(s)
}

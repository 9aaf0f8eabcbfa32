package ranges

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"sort"

	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// The placement driver names the prefixes that have reached their quota (placement/quotas.go). All
// nodes keep that list, and it applies to keys, so it holds across splits and leader changes. A
// full prefix refuses new data and shortens its GC window, as a full disk does. Unlike a full disk,
// it keeps the history that backups and scans need: one team must not be able to end those.

// In a full prefix, a range is collected once 1/fullPrefixShare of it is garbage, because a team
// may delete just enough to get below its quota.
const fullPrefixShare = 256

// fullPrefixes is an immutable list of the prefixes that have reached their quota.
type fullPrefixes struct {
	byPrefix  map[string]*metapb.QuotaState
	outermost []*metapb.QuotaState // those that are not inside another, in key order
}

// SetQuotaStates takes the driver's list, in key order. A prefix below its quota is in that list
// only if the driver lacks some of its reports, and then stays full if it was. Calls must not
// overlap.
func (t *Table) SetQuotaStates(states []*metapb.QuotaState) {
	var known map[string]*metapb.QuotaState
	if old := t.full.Load(); old != nil {
		known = old.byPrefix
	}
	var next *fullPrefixes
	grown := false
	for _, q := range states {
		old := known[string(q.Prefix)]
		if q.SizeBytes < q.LimitBytes {
			q = &metapb.QuotaState{
				Prefix: q.Prefix, LimitBytes: q.LimitBytes, SizeBytes: old.GetSizeBytes(),
			}
		}
		if q.SizeBytes < q.LimitBytes {
			continue
		}
		if next == nil {
			next = &fullPrefixes{byPrefix: map[string]*metapb.QuotaState{}}
		}
		next.byPrefix[string(q.Prefix)], grown = q, grown || old == nil
		n := len(next.outermost)
		if n == 0 || !bytes.HasPrefix(q.Prefix, next.outermost[n-1].Prefix) {
			next.outermost = append(next.outermost, q)
		}
	}
	if t.full.Store(next); !grown {
		return
	}
	for _, r := range t.all() {
		if s := r.state.Load(); s.leads() && r.inFullPrefix(s) {
			t.revisit(r.id) // for wantsCollection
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

// of returns the full prefix that has an internal key, or nil. f may be nil.
func (f *fullPrefixes) of(key []byte) *metapb.QuotaState {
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

// grownBy returns a full prefix to which a write would add data, or nil.
func (f *fullPrefixes) grownBy(req *kv.Request) *metapb.QuotaState {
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
	return &kv.Response{
		Code: kv.CodeReadOnly, Count: kv.ByQuota, RetryAfterMillis: retryMillis,
		Message: fmt.Sprintf("no space for new data: the prefix %q holds %s, and its quota is %s. Delete data, or have an administrator raise the quota; reads and deletions still work",
			q.Prefix, humanize.Bytes(q.SizeBytes), humanize.Bytes(q.LimitBytes)),
	}
}

// inFullPrefix reports whether all the range's keys are in a full prefix. An offline cluster does
// not count, because deleting there frees nothing for its users.
func (r *Replica) inFullPrefix(s *state) bool {
	q := r.table.full.Load().of(s.desc.GetStart())
	return q != nil && !s.offline() &&
		bytes.Compare(s.desc.GetEnd(), kv.PrefixEnd(kv.UserKey(nil, q.Prefix))) <= 0
}

package placement

import (
	"github.com/flotilla-kv/flotilla/internal/rangesearch"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// MaxSearched limits the ranges that one call of List searches, because reports and lookups wait
// meanwhile.
const MaxSearched = 100_000

// search is List for a request with a search.
func (d *Driver) search(start, end []byte, query *adminpb.RangeSearch) *adminpb.ListRangesReply {
	search, searched := rangesearch.New(query), 0
	var info adminpb.RangeInfo
	d.cluster.dir.overlapped(start, end, func(r *rangeState) bool {
		if d.cluster.describe(r, &info); query.GetLimit() > 0 {
			info.Stats = r.stats.unpack()
		}
		search.Add(&info)
		searched++
		kept, keyBytes := search.Size()
		return searched < MaxSearched && kept < MaxList && keyBytes < maxListKeyBytes
	})
	return search.Reply()
}

package placement

import (
	"bytes"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/rangesearch"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// MaxSearched limits the ranges that one call of List searches, because reports and lookups wait
// meanwhile.
const MaxSearched = 100_000

// search is List for a request with a search.
func (d *Driver) search(start, end []byte, query *adminpb.RangeSearch) *adminpb.ListRangesReply {
	search, searched := rangesearch.New(query), 0
	if tally := d.cluster.tallyAll(start, end, query); tally != nil {
		search.Merge(&adminpb.ListRangesReply{Tally: tally})
		return search.Reply()
	}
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

// tallyAll answers a search that only counts all ranges, as status does while a node is down, at a
// cost per replica set. It returns nil for any other search, or if a gap must be located.
func (c *cluster) tallyAll(start, end []byte, query *adminpb.RangeSearch) *adminpb.RangeTally {
	_, first, _ := c.dir.byStart.Min()
	if len(start) > 0 || proto.Size(query) > 0 || c.dir.adjacent != len(c.dir.byID)-1 ||
		bytes.Compare(end, c.dir.last().desc.GetEnd()) < 0 || c.sets.Len() > MaxSearched {
		return nil
	}
	tally := &adminpb.RangeTally{
		Start: first.desc.GetStart(), End: c.dir.last().desc.GetEnd(),
		Matched: uint64(len(c.dir.byID)),
	}
	var info adminpb.RangeInfo
	c.sets.Scan(func(_ uint64, s *replicaSet) bool {
		if c.describe(c.sample(s), &info); info.Dormant {
			info.LeaderNode = 0
		}
		tally.Sets = append(tally.Sets, &adminpb.ReplicaSetCount{
			Replicas: info.Descriptor_.GetReplicas(), LeaderNode: info.LeaderNode,
			Ranges: uint64(s.ranges.Len()),
		})
		return true
	})
	return tally
}

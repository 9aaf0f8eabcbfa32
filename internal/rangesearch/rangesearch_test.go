package rangesearch

import (
	"bytes"
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// randomRanges returns ranges in key order, with shuffled IDs, many equal sizes and some gaps.
func randomRanges(random *rand.Rand, n int) (all []*adminpb.RangeInfo) {
	key := func(i int) []byte { return kv.UserKey(nil, fmt.Appendf(nil, "k%04d", i)) }
	for i, id := range random.Perm(n) {
		if random.IntN(100) == 0 {
			continue
		}
		d := &metapb.RangeDescriptor{RangeId: uint64(id + 2), Start: key(i), End: key(i + 1)}
		for _, node := range random.Perm(4)[:2] {
			replica := &metapb.Replica{NodeId: uint64(node + 1), ReplicaId: random.Uint64()}
			d.Replicas = append(d.Replicas, replica)
		}
		info := &adminpb.RangeInfo{Descriptor_: d, Stats: &metapb.RangeStats{KeyBytes: random.Int64N(10)}}
		if random.IntN(10) > 0 {
			info.LeaderNode = d.Replicas[0].NodeId
		}
		all = append(all, info)
	}
	return all
}

func idsOf(ranges []*adminpb.RangeInfo) (all []uint64) {
	for _, r := range ranges {
		all = append(all, r.GetDescriptor_().GetRangeId())
	}
	return all
}

// matchesOf filters and sorts all ranges at once.
func matchesOf(all []*adminpb.RangeInfo, q *adminpb.RangeSearch) []*adminpb.RangeInfo {
	matches := slices.DeleteFunc(slices.Clone(all), func(r *adminpb.RangeInfo) bool {
		d := r.GetDescriptor_()
		return q.Node != 0 && d.ReplicaOn(q.Node) == nil ||
			q.Problems && r.LeaderNode != 0 && d.ReplicaOn(4) == nil
	})
	if q.Sort == "size" {
		slices.SortFunc(matches, func(a, b *adminpb.RangeInfo) int {
			return cmp.Or(cmp.Compare(b.Stats.KeyBytes, a.Stats.KeyBytes),
				cmp.Compare(a.Descriptor_.RangeId, b.Descriptor_.RangeId))
		})
	}
	if q.Reverse {
		slices.Reverse(matches)
	}
	return matches
}

// searchInPages merges pages of random sizes. Some are plain lists, as from an older driver.
func searchInPages(
	random *rand.Rand, all []*adminpb.RangeInfo, q *adminpb.RangeSearch,
) *adminpb.ListRangesReply {
	merged := New(q)
	for len(all) > 0 {
		n := random.IntN(min(len(all), 60) + 1)
		page := &adminpb.ListRangesReply{Ranges: all[:n]}
		if random.IntN(4) > 0 {
			driver := New(q)
			driver.Merge(page)
			page = driver.Reply()
		}
		merged.Merge(page)
		all = all[n:]
	}
	return merged.Reply()
}

func TestMergedPagesEqualASearchOfAllRanges(t *testing.T) {
	for seed := range uint64(300) {
		random := rand.New(rand.NewPCG(seed, 0))
		all := randomRanges(random, 10+random.IntN(200))
		q := &adminpb.RangeSearch{
			Limit: random.Uint64N(30), Sort: []string{"", "size"}[seed%2], Reverse: random.IntN(2) == 0,
			Node: random.Uint64N(3), Problems: random.IntN(3) == 0, DownNodes: []uint64{4},
		}
		reply, matches := searchInPages(random, all, q), matchesOf(all, q)
		tally := reply.GetTally()
		got, want := idsOf(reply.GetRanges()), idsOf(matches[:min(len(matches), int(q.Limit))])
		if !slices.Equal(got, want) || int(tally.GetMatched()) != len(matches) {
			t.Fatalf("seed %d: got %v of %d matches, want %v of %d", seed, got, tally.GetMatched(), want, len(matches))
		}

		sets, gapEnd := map[[3]uint64]uint64{}, []byte(nil)
		for i, r := range all {
			d := r.GetDescriptor_()
			sets[[3]uint64{r.LeaderNode, d.Replicas[0].NodeId, d.Replicas[1].NodeId}]++
			if i > 0 && !bytes.Equal(all[i-1].Descriptor_.End, d.Start) {
				gapEnd = d.Start
			}
		}
		for _, set := range tally.GetSets() {
			want := sets[[3]uint64{set.LeaderNode, set.Replicas[0].NodeId, set.Replicas[1].NodeId}]
			if set.Ranges != want {
				t.Fatalf("seed %d: got %v, want %d ranges", seed, set, want)
			}
		}
		if int(Total(tally)) != len(all) || !bytes.Equal(tally.GapEnd, gapEnd) ||
			!bytes.Equal(tally.Start, all[0].Descriptor_.Start) ||
			!bytes.Equal(tally.End, all[len(all)-1].Descriptor_.End) {
			t.Fatalf("seed %d: got %v for %d ranges with a gap up to %q", seed, tally, len(all), gapEnd)
		}
	}
}

func TestASearchHoldsAtMostTwiceItsLimit(t *testing.T) {
	search := New(&adminpb.RangeSearch{Limit: 10, Reverse: true}) // each range is the best so far
	for _, info := range randomRanges(rand.New(rand.NewPCG(1, 0)), 1000) {
		search.Add(info)
		if ranges, keyBytes := search.Size(); ranges > 20 || keyBytes != 12*ranges {
			t.Fatalf("it holds %d ranges with %d bytes of keys", ranges, keyBytes)
		}
	}
}

package auth

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func randomKey(r *rand.Rand) []byte {
	const letters = "\x00ab\xff"
	key := []byte{kv.UserPrefix}
	for range 1 + r.IntN(3) {
		key = append(key, letters[r.IntN(len(letters))])
	}
	return key
}

func randomPermissions(r *rand.Rand) *access.Set {
	ann := &metapb.AccessEntry{Name: "ann"}
	for range r.IntN(4) {
		grant := &metapb.AccessGrant{Prefix: randomKey(r)[1:], Rights: uint32(access.Read)}
		ann.Grants = append(ann.Grants, grant)
	}
	var g access.Guard
	g.Install(&metapb.AccessList{Version: 1, Entries: []*metapb.AccessEntry{ann}})
	return g.Of("ann")
}

// randomRanges covers the user keys. A range's ID is its index.
func randomRanges(r *rand.Rand) (ranges []*metapb.RangeDescriptor) {
	bounds := [][]byte{{kv.UserPrefix}, {kv.EndPrefix}}
	for range r.IntN(8) {
		bounds = append(bounds, randomKey(r))
	}
	slices.SortFunc(bounds, bytes.Compare)
	bounds = slices.CompactFunc(bounds, bytes.Equal)
	for i := range len(bounds) - 1 {
		ranges = append(ranges, &metapb.RangeDescriptor{
			RangeId: uint64(i), Start: bounds[i], End: bounds[i+1], Generation: 1 + r.Uint64N(20),
		})
	}
	return ranges
}

// A client keeps a descriptor until it gets a newer one for the same keys. One that claims a
// generation for keys outside its range could therefore hide their real ranges for good. A placement
// driver that has just started leaves out the ranges that it does not know yet.
func TestARedactedLookupNeverOutranksARealRange(t *testing.T) {
	t.Parallel()
	r := rand.New(rand.NewPCG(1, 2))
	for range 5000 {
		perms, ranges := randomPermissions(r), randomRanges(r)
		req := &adminpb.LookupRequest{Start: randomKey(r), Reverse: r.IntN(2) == 0}
		// With keys this short, no boundary or prefix lies between wanted and the request's key.
		wanted := req.Start
		if req.Reverse {
			wanted = wanted[:len(wanted)-1]
			if last := req.Start[len(wanted)]; last > 0 {
				wanted = slices.Concat(wanted, []byte{last - 1}, bytes.Repeat([]byte{0xff}, 4))
			}
		}
		reply, known := &adminpb.LookupReply{}, false
		for _, d := range ranges {
			if r.IntN(3) > 0 {
				reply.Ranges = append(reply.Ranges, &adminpb.RangeInfo{Descriptor_: d})
				known = known || d.Holds(wanted)
			}
		}
		routed := false
		for _, info := range redactLookup(reply, req, perms).GetRanges() {
			d := info.GetDescriptor_()
			routed = routed || d.Holds(wanted)
			if d.Generation == 0 && perms.AnyIn(d.Start, d.End) == 0 {
				continue
			}
			if of := ranges[d.RangeId]; d.Generation != of.Generation || !of.HoldsSpan(d.Start, d.End) {
				t.Fatalf("the lookup %v returned %v for the range %v", req, d, of)
			}
		}
		if known && !routed {
			t.Fatalf("the lookup %v returned no route from %v", req, reply)
		}
	}
}

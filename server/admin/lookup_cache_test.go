package admin

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func replyOf(bounds ...string) *adminpb.LookupReply {
	reply := &adminpb.LookupReply{}
	for i := 1; i < len(bounds); i++ {
		reply.Ranges = append(reply.Ranges, &adminpb.RangeInfo{
			Descriptor_: &metapb.RangeDescriptor{Start: []byte(bounds[i-1]), End: []byte(bounds[i])},
		})
	}
	return reply
}

func TestLookupCacheReturnsConsecutiveRecentRanges(t *testing.T) {
	t.Parallel()
	var c lookupCache
	c.add(replyOf("a", "c", "e", "g", "i", "k"), time.Unix(1, 0))
	c.add(replyOf("e", "h"), time.Unix(3, 0)) // replaces two, and leaves a gap
	for _, tc := range []struct {
		start, end, want string
		reverse          bool
		limit            uint32
		after            int64
	}{
		{start: "b", end: "z", want: "ac ce eh "},
		{start: "b", end: "e", want: "ac ce "},
		{start: "b", end: "z", limit: 1, want: "ac "},
		{start: "c", want: "ce "},
		{start: "c", reverse: true, want: "ac "},
		{start: "h"},
		{start: "h", reverse: true, want: "eh "},
		{start: "h", end: "b", reverse: true, want: "eh ce ac "},
		{start: "h", end: "c", reverse: true, want: "eh ce "},
		{start: "i", reverse: true},
		{start: "c", end: "z", after: 2},
		{start: "f", end: "z", after: 2, want: "eh "},
	} {
		got := ""
		for _, r := range c.find(&adminpb.LookupRequest{
			Start: []byte(tc.start), End: []byte(tc.end), Reverse: tc.reverse, Limit: tc.limit,
		}, time.Unix(tc.after, 0)) {
			got += fmt.Sprintf("%s%s ", r.Descriptor_.Start, r.Descriptor_.End)
		}
		if got != tc.want {
			t.Errorf("%+v: got %q", tc, got)
		}
	}
}

func TestLookupCacheIsBounded(t *testing.T) {
	t.Parallel()
	var c lookupCache
	key := func(i int) string { return fmt.Sprintf("%04d%s", i, strings.Repeat("k", 60_000)) }
	for i := range 400 {
		c.add(replyOf(key(i), key(i+1)), time.Unix(1, 0))
	}
	if n := c.byStart.Len(); n < 200 || n*4*60_000 > lookupCacheBytes {
		t.Errorf("%d ranges are cached", n)
	}
}

func TestAScanDoesNotEmptyTheLookupCache(t *testing.T) {
	t.Parallel()
	var c lookupCache
	c.add(replyOf("a", "b"), time.Unix(1, 0))
	var bounds []string
	for i := range 2 * maxPointLookup {
		bounds = append(bounds, fmt.Sprintf("b%04d%s", i, strings.Repeat("k", 60_000)))
	}
	c.add(replyOf(bounds...), time.Unix(1, 0))
	if _, kept := c.byStart.Get("a"); !kept || c.bytes > lookupCacheBytes*2/3 {
		t.Errorf("the cache has %d bytes; it has kept the first range: %v", c.bytes, kept)
	}
}

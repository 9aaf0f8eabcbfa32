package ops

import (
	"fmt"
	"slices"
	"testing"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func TestListPages(t *testing.T) {
	t.Parallel()
	const ranges, page = 5, 2
	bound := func(i int) []byte {
		if i == ranges {
			return []byte{kv.EndPrefix}
		}
		return []byte{kv.UserPrefix, byte(i)}
	}
	for _, c := range []struct {
		end   []byte
		want  int
		asked int
	}{{nil, ranges, 3}, {[]byte{kv.EndPrefix}, ranges, 3}, {bound(4), 4, 2}, {bound(1), 1, 1}} {
		request := &adminpb.ListRangesRequest{End: c.end}
		asked := 0
		all, err := ListPages(request, func() (*adminpb.ListRangesReply, error) {
			asked++
			r := &adminpb.ListRangesReply{}
			for i := range ranges {
				begins := string(bound(i)) < string(c.end) || len(c.end) == 0
				if string(bound(i+1)) > string(request.Start) && begins && len(r.Ranges) < page {
					r.Ranges = append(r.Ranges, &adminpb.RangeInfo{Descriptor_: &metapb.RangeDescriptor{
						RangeId: uint64(i + 2), Start: bound(i), End: bound(i + 1)}})
				}
			}
			return r, nil
		})
		if err != nil || len(all) != c.want || asked != c.asked {
			t.Errorf("up to %x: %d ranges in %d requests, want %d in %d, %v", c.end, len(all), asked,
				c.want, c.asked, err)
		}
		for i, r := range all {
			if got := fmt.Sprint(r.GetDescriptor_().GetRangeId()); got != fmt.Sprint(i+2) {
				t.Errorf("range %s at %d", got, i)
			}
		}
	}
}

// The right half of a split is reported shortly after the left half shrinks.
func TestListRangesRetriesGapAfterSplit(t *testing.T) {
	t.Parallel()
	span := func(id uint64, start, end string) *adminpb.RangeInfo {
		return &adminpb.RangeInfo{Descriptor_: &metapb.RangeDescriptor{
			RangeId: id, Start: kv.UserKey(nil, []byte(start)), End: kv.UserKey(nil, []byte(end))}}
	}
	left, right, next := span(2, "a", "c"), span(4, "c", "f"), span(3, "f", "k")
	request := &adminpb.ListRangesRequest{Start: left.Descriptor_.Start, End: next.Descriptor_.End}
	asked := 0
	all, gaps, err := ListRanges(t.Context(), request, func() (*adminpb.ListRangesReply, error) {
		if asked++; asked == 1 {
			return &adminpb.ListRangesReply{Ranges: []*adminpb.RangeInfo{left, next}}, nil
		}
		return &adminpb.ListRangesReply{Ranges: []*adminpb.RangeInfo{left, right, next}}, nil
	})
	if err != nil || len(all) != 3 || len(gaps) != 0 || asked != 2 {
		t.Errorf("%d ranges in %d requests, gaps %q, %v", len(all), asked, gaps, err)
	}
	// Persistent gaps are reported.
	for _, c := range []struct {
		all  []*adminpb.RangeInfo
		want []string
	}{
		{[]*adminpb.RangeInfo{left, right, next}, nil},
		{[]*adminpb.RangeInfo{left, next}, []string{`from "c" to "f"`}},
		{[]*adminpb.RangeInfo{right}, []string{`from "a" to "c"`, `from "f" to "k"`}},
		{nil, []string{`from "a" to "k"`}},
	} {
		got := FindGaps(c.all, left.Descriptor_.Start, next.Descriptor_.End)
		if !slices.Equal(got, c.want) {
			t.Errorf("gaps %q, want %q", got, c.want)
		}
	}
	if got := FindGaps(nil, nil, nil); !slices.Equal(got, []string{"from the first key to ∞"}) {
		t.Errorf("gaps in an empty list: %q", got)
	}
}

func TestVisitRangesRepeatsOnlyThePageWithAGap(t *testing.T) {
	t.Parallel()
	key := func(b byte) []byte { return []byte{kv.UserPrefix, b} }
	request := &adminpb.ListRangesRequest{Start: key('a'), End: key('e')}
	var log []string
	gaps, err := VisitRanges(t.Context(), request, func() (*adminpb.ListRangesReply, error) {
		at := request.Start[1]
		log = append(log, "fetch "+string(at))
		switch {
		case at == 'd':
			return &adminpb.ListRangesReply{}, nil
		case len(log) == 3: // the range at "b" is missing once
			at++
		}
		d := &metapb.RangeDescriptor{Start: key(at), End: key(at + 1)}
		return &adminpb.ListRangesReply{Ranges: []*adminpb.RangeInfo{{Descriptor_: d}}}, nil
	}, func(page []*adminpb.RangeInfo) error {
		log = append(log, "visit "+string(page[0].Descriptor_.Start[1]))
		return nil
	})
	want := []string{"fetch a", "visit a", "fetch b", "fetch b", "visit b", "fetch c", "visit c", "fetch d"}
	if err != nil || !slices.Equal(log[:len(want)], want) || !slices.Equal(gaps, []string{`from "d" to "e"`}) {
		t.Errorf("got %q, the gaps %q and %v", log, gaps, err)
	}
}

package ops

import (
	"bytes"
	"context"
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/rangesearch"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A range list with gaps is retried every gapRetryInterval for up to gapTimeout, because a range is
// briefly missing after a split or leader change.
const (
	gapTimeout       = time.Second
	gapRetryInterval = 100 * time.Millisecond
)

// ListRanges returns the ranges in a span, and descriptions of any gaps that persist.
func ListRanges(
	ctx context.Context, request *adminpb.ListRangesRequest,
	ask func() (*adminpb.ListRangesReply, error),
) (all []*adminpb.RangeInfo, gaps []string, err error) {
	start := request.GetStart()
	err = AwaitNoGaps(ctx, func() (bool, error) {
		request.Start = start
		all, err = ListPages(request, ask)
		gaps = FindGaps(all, start, request.GetEnd())
		return len(gaps) > 0, err
	})
	return all, gaps, err
}

// FindGaps describes the parts of a span that no listed range covers. An empty bound is unbounded.
func FindGaps(all []*adminpb.RangeInfo, start, end []byte) (gaps []string) {
	at := start
	if len(end) == 0 {
		end = []byte{kv.EndPrefix}
	}
	gap := func(to []byte) {
		from := "the first key"
		if len(at) > 1 {
			from = humanize.Key(at)
		}
		gaps = append(gaps, fmt.Sprintf("from %s to %s", from, humanize.Key(to)))
	}
	if len(at) == 0 {
		at = []byte{kv.SystemPrefix}
	}
	for _, i := range all {
		d := i.GetDescriptor_()
		if bytes.Compare(d.GetStart(), at) > 0 {
			gap(d.GetStart())
		}
		at = d.GetEnd()
	}
	if bytes.Compare(at, end) < 0 {
		gap(end)
	}
	return gaps
}

// Ranges returns the ranges that the placement driver knows in a span. The timeout applies to each
// page.
func (c Conn) Ranges(
	ctx context.Context, request *adminpb.ListRangesRequest,
) ([]*adminpb.RangeInfo, error) {
	return ListPages(request, func() (*adminpb.ListRangesReply, error) {
		return Call(ctx, c, adminpb.AdminClient.ListRanges, request)
	})
}

// ListPages fetches all pages of a range list. It advances request.Start after each page.
func ListPages(
	request *adminpb.ListRangesRequest, ask func() (*adminpb.ListRangesReply, error),
) (all []*adminpb.RangeInfo, err error) {
	for {
		r, err := ask()
		page := r.GetRanges()
		if err != nil || len(page) == 0 {
			return all, err
		}
		all = append(all, page...)
		last := page[len(page)-1].GetDescriptor_().GetEnd()
		end := request.GetEnd()
		if len(end) == 0 {
			end = []byte{kv.EndPrefix}
		}
		if bytes.Compare(last, end) >= 0 {
			return all, nil
		}
		request.Start = last
	}
}

// SearchRanges searches all ranges, and returns the first matches and the tally. list returns the
// page that begins at a request's start. It may ignore the search, as older drivers do.
func SearchRanges(
	query *adminpb.RangeSearch,
	list func(*adminpb.ListRangesRequest) (*adminpb.ListRangesReply, error),
) (*adminpb.ListRangesReply, error) {
	search := rangesearch.New(query)
	for start := []byte(nil); bytes.Compare(start, []byte{kv.EndPrefix}) < 0; start = search.End() {
		page, err := list(&adminpb.ListRangesRequest{Start: start, Search: query})
		if err != nil {
			return search.Reply(), err
		}
		if search.Merge(page); bytes.Compare(search.End(), start) <= 0 {
			break // no range is known beyond start
		}
	}
	return search.Reply(), nil
}

// AwaitNoGaps repeats a listing while it has gaps, until they count as persistent.
func AwaitNoGaps(ctx context.Context, list func() (hasGaps bool, err error)) error {
	hasGaps, err := list()
	// The wait begins only now, because one listing of a large cluster can take longer.
	for began := time.Now(); err == nil && hasGaps && time.Since(began) <= gapTimeout; {
		if ctxtime.Sleep(ctx, gapRetryInterval) != nil {
			break
		}
		hasGaps, err = list()
	}
	return err
}

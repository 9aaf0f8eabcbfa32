package ops

import (
	"bytes"
	"context"
	"fmt"
	"iter"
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

// LeaderOf returns the node that leads a range, or 0. A dormant range has no leader: its LeaderNode
// only says where to send the next request.
func LeaderOf(info *adminpb.RangeInfo) uint64 {
	if info.GetDormant() {
		return 0
	}
	return info.GetLeaderNode()
}

// ListRanges returns the ranges in a span, and descriptions of any gaps that persist.
func ListRanges(
	ctx context.Context, request *adminpb.ListRangesRequest,
	ask func() (*adminpb.ListRangesReply, error),
) (all []*adminpb.RangeInfo, gaps []string, err error) {
	gaps, err = VisitRanges(ctx, request, ask, func(page []*adminpb.RangeInfo) error {
		all = append(all, page...)
		return nil
	})
	return all, gaps, err
}

// VisitRanges is like ListRanges, but holds only one page at a time. It advances request.Start.
func VisitRanges(
	ctx context.Context, request *adminpb.ListRangesRequest,
	ask func() (*adminpb.ListRangesReply, error), visit func(page []*adminpb.RangeInfo) error,
) (gaps []string, err error) {
	for more := true; more; {
		var page []*adminpb.RangeInfo
		var missing []string
		err := AwaitNoGaps(ctx, func() (bool, error) {
			reply, err := ask()
			page = reply.GetRanges()
			end := request.GetEnd()
			if len(page) > 0 { // the next page may cover the rest
				end = pageEnd(page)
			}
			missing = FindGaps(page, request.GetStart(), end)
			// After one gap has persisted, waiting on every page would only slow the listing.
			return len(missing) > 0 && len(gaps) == 0, err
		})
		if err == nil && len(page) > 0 {
			err = visit(page)
		}
		if gaps = append(gaps, missing...); err != nil {
			return gaps, err
		}
		more = advance(request, page)
	}
	return gaps, nil
}

func pageEnd(page []*adminpb.RangeInfo) []byte {
	return page[len(page)-1].GetDescriptor_().GetEnd()
}

// advance moves a request past its page, and reports whether another page may follow.
func advance(request *adminpb.ListRangesRequest, page []*adminpb.RangeInfo) bool {
	end := request.GetEnd()
	if len(end) == 0 {
		end = []byte{kv.EndPrefix}
	}
	if len(page) == 0 || bytes.Compare(pageEnd(page), end) >= 0 {
		return false
	}
	request.Start = pageEnd(page)
	return true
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

// KnownRanges is like Ranges, but fetches each page when it is needed. An error ends the sequence.
func (c Conn) KnownRanges(
	ctx context.Context, request *adminpb.ListRangesRequest,
) iter.Seq[*adminpb.RangeInfo] {
	return func(yield func(*adminpb.RangeInfo) bool) {
		for more := true; more; {
			reply, err := Call(ctx, c, adminpb.AdminClient.ListRanges, request)
			for _, info := range reply.GetRanges() {
				if !yield(info) {
					return
				}
			}
			more = err == nil && advance(request, reply.GetRanges())
		}
	}
}

// ListPages fetches all pages of a range list. It advances request.Start after each page.
func ListPages(
	request *adminpb.ListRangesRequest, ask func() (*adminpb.ListRangesReply, error),
) (all []*adminpb.RangeInfo, err error) {
	for {
		r, err := ask()
		if err != nil {
			return all, err
		}
		if all = append(all, r.GetRanges()...); !advance(request, r.GetRanges()) {
			return all, nil
		}
	}
}

// SearchRanges searches all ranges, and returns the first matches and the tally. list returns the
// page that begins at a request's start. It may be a plain list, such as a lookup returns.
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

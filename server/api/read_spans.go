package api

import (
	"bytes"
	"cmp"
	"context"
	"reflect"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// The spans of a read are scanned one after another. Once the snapshot is known, the first pages of
// the next few are fetched together, and each scan finds its page waiting. A page that has failed
// is dropped, so an error still follows the rows before it.
const (
	spanGroupGrowth, maxSpanGroup = 8, 256
	minSpanBytes                  = 1 << 10
	prefetchTimeout               = time.Second
)

// prefetchedPage is the response to a scan that has not begun yet.
type prefetchedPage struct {
	request  *kv.Request
	response kv.Response
}

// prefetchSpans fetches the first pages of the next spans, and returns for how many spans that need
// not be tried again. done is the number of spans that this page has scanned.
func (p *page) prefetchSpans(ctx context.Context, env *meteredEnv, at hlc.Timestamp, done int) int {
	spans := p.request.Spans[p.next.index-len(p.request.Keys):]
	rows := int(min(cmp.Or(p.request.Limit, kv.MaxScanLimit), kv.MaxScanLimit)) - len(p.rows)
	room := max(p.maxBytes()-p.bytes, 0)
	// At most those that would fill the page if they were like the earlier ones, and one more.
	n := min(len(spans), spanGroupGrowth*done, maxSpanGroup,
		1+room*done/max(p.bytes, 1), 1+rows*done/max(len(p.rows), 1))
	if n < 2 || at == 0 {
		return 1
	}
	requests := make([]kv.Request, n)
	for i := range requests {
		span, _ := internalSpan(spans[i]) // checkRead has accepted it
		r := &requests[i]
		*r = kv.Request{
			Verb: kv.VerbScan, Key: span.Key, End: span.End, Timestamp: at,
			Limit: uint32(min(2*rows/n+1, kv.MaxScanLimit)),
			Ahead: kv.ReadAhead{Ranges: spanGroupGrowth - 1},
		}
		r.SetPageBytes(max(2*room/n, minSpanBytes))
		r.SetUser(p.user)
		if d := p.request.Delimiter; len(d) > 0 {
			prefix := kv.UserKey(nil, spans[i].GetPrefix())
			r.Delimiter = &kv.Delimiter{Bytes: d, Offset: uint32(len(prefix))}
		}
		if p.request.Reverse {
			r.Flags |= kv.FlagReverse
		}
		if p.request.KeysOnly {
			r.Flags |= kv.FlagKeysOnly
		}
	}
	env.prefetch(ctx, requests)
	return n
}

// prefetch replaces the pages that are waiting for their scans.
func (e *meteredEnv) prefetch(ctx context.Context, requests []kv.Request) {
	for i := 0; i < len(requests) && e.held.End != nil; i++ {
		requests[i].SetHeldSpan(e.held.Key, e.held.End)
	}
	// A span that is unavailable must not use up the time of a call that may not need it.
	ctx, cancel := e.WithTimeout(ctx, prefetchTimeout)
	defer cancel()
	e.grouping, e.prefetched = true, nil
	responses, _ := e.DoAll(ctx, requests) // the scans meet any lasting error themselves
	e.grouping = false
	for i, r := range responses {
		if r.Code == kv.CodeOK {
			e.prefetched = append(e.prefetched, prefetchedPage{&requests[i], r})
		}
	}
}

// takePrefetched returns the next prefetched page, if it answers a request. Its size does not
// matter: a scan continues after a short page, and stops by itself at its limit.
func (e *meteredEnv) takePrefetched(r *kv.Request) (_ kv.Response, ok bool) {
	if len(e.prefetched) == 0 || r.Verb != kv.VerbScan {
		return kv.Response{}, false
	}
	page := e.prefetched[0]
	if q := page.request; q.Timestamp != r.Timestamp || q.Flags != r.Flags ||
		!bytes.Equal(q.Key, r.Key) || !bytes.Equal(q.End, r.End) ||
		!reflect.DeepEqual(q.Delimiter, r.Delimiter) {
		return kv.Response{}, false
	}
	e.prefetched = e.prefetched[1:]
	return page.response, true
}

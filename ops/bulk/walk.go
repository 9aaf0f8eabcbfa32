package bulk

import (
	"bytes"
	"context"
	"sync"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// rangesInFlight is how many ranges get a request at the same time.
const rangesInFlight = 128

// Walk divides [start, end) into spans, and visits them concurrently. It divides at the range
// boundaries that the placement driver knows, so a span usually is one range, but may be any part
// of the keys.
func Walk(
	ctx context.Context, c ops.Conn, start, end []byte,
	visit func(ctx context.Context, start, end []byte) error,
) error {
	return walk(ctx, c, &adminpb.ListRangesRequest{Start: start, End: end}, visit)
}

func walk(
	ctx context.Context, c ops.Conn, span *adminpb.ListRangesRequest,
	visit func(ctx context.Context, start, end []byte) error,
) error {
	start, end := span.Start, span.End
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(rangesInFlight)
	for r := range c.KnownRanges(ctx, span) { // only hints
		from, to := start, r.GetDescriptor_().GetStart()
		if bytes.Compare(from, to) < 0 && bytes.Compare(to, end) < 0 && ctx.Err() == nil {
			group.Go(func() error { return visit(ctx, from, to) })
			start = to
		}
	}
	group.Go(func() error { return visit(ctx, start, end) })
	return group.Wait()
}

// toAllRanges is toRanges for all keys.
func toAllRanges(ctx context.Context, c ops.Conn, r kv.Request, each func(*kv.Response)) error {
	r.Key, r.End = []byte{kv.SystemPrefix}, []byte{kv.EndPrefix}
	return toRanges(ctx, c, r, each)
}

// toRanges sends a request to every range in its span. The calls of each do not overlap.
func toRanges(ctx context.Context, c ops.Conn, r kv.Request, each func(*kv.Response)) error {
	var mu sync.Mutex
	slots := make(chan struct{}, rangesInFlight) // shared with the nested walks
	var visit func(ctx context.Context, start, end []byte) error
	visit = func(ctx context.Context, start, end []byte) error {
		for visited := 0; bytes.Compare(start, end) < 0; visited++ {
			if visited == rangesInFlight { // so many ranges are worth waiting for a new driver
				return Walk(ctx, c, start, end, visit)
			}
			request := r
			request.Key, request.End = start, end
			slots <- struct{}{}
			resp, err := do(ctx, c.Raw(), &request, c.Timeout)
			<-slots
			if err != nil {
				return err
			}
			start = resp.ResumeKey
			mu.Lock()
			each(resp)
			mu.Unlock()
		}
		return nil
	}
	return walk(ctx, c, &adminpb.ListRangesRequest{Start: r.Key, End: r.End, NoWait: true}, visit)
}

// ClusterNow is Now for all keys.
func ClusterNow(ctx context.Context, c ops.Conn) (highest hlc.Timestamp, err error) {
	err = toAllRanges(ctx, c, *probeRequest(nil, nil),
		func(resp *kv.Response) { highest = max(highest, resp.Timestamp) })
	return highest, err
}

// SetMode gives every range a mode, and returns a timestamp from which all have it.
func SetMode(ctx context.Context, c ops.Conn, m *metapb.RangeMode) (from hlc.Timestamp, err error) {
	r := kv.Request{Verb: kv.VerbMode, Timestamp: hlc.Timestamp(m.GetNotBefore())}
	if r.Value, err = proto.Marshal(m); err == nil {
		err = toAllRanges(ctx, c, r, func(resp *kv.Response) { from = max(from, resp.Timestamp) })
	}
	return from, err
}

// NewestMode returns the mode with the highest epoch that any range has, or nil.
func NewestMode(ctx context.Context, c ops.Conn) (newest *metapb.RangeMode, err error) {
	err = toAllRanges(ctx, c, kv.Request{Verb: kv.VerbMode}, func(resp *kv.Response) {
		m := &metapb.RangeMode{}
		if proto.Unmarshal(resp.Value, m) == nil && m.Epoch > newest.GetEpoch() {
			newest = m
		}
	})
	return newest, err
}

package plumbing

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// CollectClocks returns a view's snapshot; see client/core/clocks.go. Reads in the uncovered spans,
// of which there are none unless a range is unavailable, must go through Confirming. The code of
// failed is CodeOK on success.
func CollectClocks(
	ctx context.Context, env Env,
) (at hlc.Timestamp, uncovered []kv.Check, failed kv.Response, cause error) {
	r, cause := env.Do(ctx, kv.CollectClocks(kv.ClocksCollect))
	if r.Code != kv.CodeOK {
		return 0, nil, r, cause
	}
	return r.Timestamp, r.Spans(), kv.Response{}, nil
}

// SnapshotOf is like CollectClocks, but waits until no key of a span is uncovered.
func SnapshotOf(
	ctx context.Context, env Env, span kv.Check,
) (at hlc.Timestamp, failed kv.Response, cause error) {
	const pause = 100 * time.Millisecond
	for {
		at, uncovered, failed, cause := CollectClocks(ctx, env)
		if len(intersect(nil, span, uncovered)) == 0 {
			return at, failed, cause
		}
		if err := env.Sleep(ctx, pause); err != nil {
			message := "a range of the span is unavailable"
			return 0, kv.Response{Code: kv.CodeUnavailable, Message: message}, err
		}
	}
}

// Confirming returns an Env for the reads of a view that has uncovered spans; nil stands for all
// keys. A read there fails if its keys have a lock or a version above at, which might be a write
// that was acknowledged before the view began. Otherwise it has returned the newest data.
func Confirming(env Env, at hlc.Timestamp, uncovered []kv.Check) Env {
	if uncovered == nil {
		uncovered = []kv.Check{{Key: []byte{kv.UserPrefix}, End: []byte{kv.EndPrefix}}}
	}
	return confirming{env, at, uncovered}
}

type confirming struct {
	Env
	at        hlc.Timestamp
	uncovered []kv.Check
}

func (e confirming) Do(ctx context.Context, request *kv.Request) (kv.Response, error) {
	r, cause := e.Env.Do(ctx, request)
	return r, cmp.Or(cause, e.confirm(ctx, request, &r))
}

func (e confirming) DoAll(ctx context.Context, requests []kv.Request) ([]kv.Response, error) {
	responses, cause := e.Env.DoAll(ctx, requests)
	for i := range responses {
		cause = cmp.Or(cause, e.confirm(ctx, &requests[i], &responses[i]))
	}
	return responses, cause
}

// confirm replaces the response to a read with an error, unless the read is confirmed.
func (e confirming) confirm(ctx context.Context, request *kv.Request, r *kv.Response) error {
	if r.Code != kv.CodeOK && r.Code != kv.CodeNotFound || canary.On(canary.ViewTrustsUncovered) {
		return nil
	}
	var reads []kv.Check
	for _, read := range keysRead(request, r) {
		reads = intersect(reads, read, e.uncovered)
	}
	at := max(e.at, request.Timestamp, r.Instant, r.Timestamp) // a first read may be later
	for part := range slices.Chunk(reads, kv.MaxRefreshChecks) {
		refreshes := make([]kv.Request, len(part))
		for i, c := range part {
			refreshes[i] = kv.Request{
				Verb: kv.VerbRefresh, Key: c.Key, End: c.End, Timestamp: at, ExpectedVersion: at,
			}
		}
		responses, cause := e.Env.DoAll(ctx, refreshes)
		for _, refreshed := range responses {
			switch refreshed.Code {
			case kv.CodeOK:
				continue
			case kv.CodeConflict, kv.CodeLocked:
				*r = kv.Response{Code: kv.CodeUnavailable, Message: "the keys' range was unavailable when the snapshot was taken, and they have newer writes: read them from a new snapshot"}
			default:
				*r = refreshed
			}
			return cause
		}
	}
	return nil
}

// ReadsIn reports whether the response to a read depends on keys in some spans.
func ReadsIn(spans []kv.Check, request *kv.Request, r *kv.Response) bool {
	return len(spans) > 0 && slices.ContainsFunc(keysRead(request, r),
		func(read kv.Check) bool { return len(intersect(nil, read, spans)) > 0 })
}

// keysRead returns the keys and spans on which a successful response depends.
func keysRead(request *kv.Request, r *kv.Response) []kv.Check {
	switch request.Verb {
	case kv.VerbGet:
		return []kv.Check{{Key: request.Key}}
	case kv.VerbNodeRead:
		return request.Checks
	case kv.VerbScan:
		page := kv.Check{Key: request.Key, End: request.End}
		if r.More && request.Flags&kv.FlagReverse != 0 {
			page.Key = r.ResumeKey
		} else if r.More {
			page.End = r.ResumeKey
		}
		return []kv.Check{page}
	}
	return nil
}

// intersect appends the parts of a key or span that lie in spans.
func intersect(parts []kv.Check, c kv.Check, spans []kv.Check) []kv.Check {
	for _, s := range spans {
		part := kv.Check{Key: slices.MaxFunc([][]byte{c.Key, s.Key}, bytes.Compare)}
		switch {
		case len(c.End) > 0:
			part.End = slices.MinFunc([][]byte{c.End, s.End}, bytes.Compare)
			if bytes.Compare(part.Key, part.End) < 0 {
				parts = append(parts, part)
			}
		case bytes.Equal(part.Key, c.Key) && bytes.Compare(c.Key, s.End) < 0:
			return append(parts, c)
		}
	}
	return parts
}

package api

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// slowDeleter deletes ten pages of one key each.
type slowDeleter struct {
	plumbing.Env
	perPage  time.Duration
	progress func(keys uint64)
}

func (d slowDeleter) Do(ctx context.Context, _ *kv.Request) (r kv.Response, _ error) {
	for r.Count < 10 && ctxtime.Sleep(ctx, d.perPage) == nil {
		r.Count++
		d.progress(uint64(r.Count))
	}
	if ctx.Err() != nil {
		r.Code = kv.CodeUnknownOutcome
	}
	return r, ctx.Err()
}

func TestRangeDeletionTimesOutOnlyWithoutProgress(t *testing.T) {
	for _, tc := range []struct {
		timeout, perPage time.Duration
		deleted          uint32
		err              error
	}{
		{0, longTimeout / 2, 10, nil},
		{0, longTimeout * 2, 0, context.DeadlineExceeded},
		{3 * longTimeout, longTimeout / 2, 5, context.DeadlineExceeded},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := &Server{opened: make(chan struct{})}
			close(s.opened)
			c := &call{s: s, m: &method{path: "delete-range"}, ctx: t.Context()}
			if tc.timeout != 0 {
				c.limitTimeout(tc.timeout)
			}
			if err := c.start(0); err != nil {
				t.Fatal(err)
			}
			defer c.cancel()
			r, err := c.deletePages(func(progress func(uint64)) plumbing.Env {
				return slowDeleter{perPage: tc.perPage, progress: progress}
			}, &kv.Request{Verb: kv.VerbDeleteRange})
			if r.Count != tc.deleted || !errors.Is(err, tc.err) {
				t.Errorf("%+v: deleted %d keys: %v", tc, r.Count, err)
			}
		})
	}
}

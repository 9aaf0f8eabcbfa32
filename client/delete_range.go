package client

import (
	"context"

	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// DeleteRangeSnapshot is [Client.DeleteRange], and also returns the version of its snapshot. Every
// deleted key has its last value at that version, so a read with [AtVersion] or a restore can get
// them all back. The version is 0 after an error.
func (c *Client) DeleteRangeSnapshot(
	ctx context.Context, start, end []byte,
) (deleted int64, before Version, err error) {
	return internalClient{c}.DeleteRange(ctx, start, end, nil)
}

// DeleteRange is DeleteRangeSnapshot, and reports its progress; see core.Call.Deleted.
func (r internalClient) DeleteRange(
	ctx context.Context, start, end []byte, progress func(keys uint64),
) (deleted int64, before Version, err error) {
	const verb = "delete range"
	if err := checkBounds(r.c.options.strictBounds, start, end); err != nil {
		return 0, 0, err
	}
	lo, hi, err := internalSpan(verb, start, end)
	if err != nil {
		return 0, 0, err
	}
	resp, cause := r.c.do(ctx, &kv.Request{Verb: kv.VerbDeleteRange, Key: lo, End: hi}, progress)
	if err := failure(verb, start, &resp, cause); err != nil {
		return int64(resp.Count), 0, err
	}
	return int64(resp.Count), Version(resp.Timestamp), nil
}

// EnvWithProgress is like Env, but its range deletions call progress; see core.Call.Deleted.
func (r internalClient) EnvWithProgress(progress func(keys uint64)) plumbing.Env {
	return progressEnv{liveEnv(r), progress}
}

type progressEnv struct {
	liveEnv
	progress func(keys uint64)
}

func (e progressEnv) Do(ctx context.Context, request *kv.Request) (kv.Response, error) {
	return e.c.do(ctx, request, e.progress)
}

// checkBounds implements [WithStrictBounds].
func checkBounds(strict bool, start, end []byte) error {
	if !strict || len(start) > 0 && len(end) > 0 {
		return nil
	}
	return &Error{
		Verb: "delete range", Kind: ErrInvalid,
		Detail: "a bound is empty, which would delete every key on that side: pass both bounds, or use a client without WithStrictBounds",
	}
}

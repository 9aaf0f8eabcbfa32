package client

import (
	"bytes"
	"context"

	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// FromStart returns the start of a span that begins with the first key.
func FromStart() []byte { return []byte{0} }

// ToEnd returns the end of a span that extends through the last key. It sorts after every key.
func ToEnd() []byte { return bytes.Repeat([]byte{0xff}, MaxKeyBytes+1) }

func isToEnd(end []byte) bool { return len(end) > MaxKeyBytes && PrefixEnd(end) == nil }

// DeleteRange deletes the keys in [start, end) that exist in a snapshot taken after the call
// begins, and returns how many it deleted. With an empty bound it fails with [ErrInvalid]. To leave
// a side open, pass [FromStart] or [ToEnd]:
//
//	n, err := c.DeleteRange(ctx, client.FromStart(), []byte("m"))
//
// The deletion proceeds in key order and is not atomic. If ctx ends partway, the error is
// [ErrUnknownOutcome], and the count includes only keys that are known to be deleted.
func (c *Client) DeleteRange(ctx context.Context, start, end []byte) (int64, error) {
	deleted, _, err := c.DeleteRangeSnapshot(ctx, start, end)
	return deleted, err
}

// DeletePrefix is [Client.DeleteRange] for the keys that begin with prefix, which must not be
// empty.
func (c *Client) DeletePrefix(ctx context.Context, prefix []byte) (_ int64, err error) {
	defer c.observe(&ctx, "DeleteRange", prefix).end(&err)
	start, end, err := prefixBounds(prefix)
	if err != nil {
		return 0, err
	}
	return c.DeleteRange(ctx, start, end)
}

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
	defer r.c.observe(&ctx, "DeleteRange", start).end(&err)
	const verb = "delete range"
	if err := checkBounds(start, end); err != nil {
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

// checkBounds refuses an empty bound, which may be only the value of a missing key.
func checkBounds(start, end []byte) error {
	if len(start) > 0 && len(end) > 0 {
		return nil
	}
	return invalidOption("delete range", nil, "a bound is empty: to delete every key on that side, pass FromStart() or ToEnd(), or use DeletePrefix")
}

// prefixBounds returns the bounds of a prefix's deletion.
func prefixBounds(prefix []byte) (start, end []byte, err error) {
	if len(prefix) == 0 {
		return nil, nil, invalidOption("delete range", nil, "the prefix is empty: to delete every key, pass FromStart() and ToEnd() to DeleteRange")
	}
	if end = PrefixEnd(prefix); end == nil {
		end = ToEnd()
	}
	return prefix, end, nil
}

// DeleteRange buffers the deletion of all keys in [start, end), and returns their number. The
// bounds are those of [Client.DeleteRange], which has no limit, but is not atomic.
//
// It scans the span, so a concurrent write to it is a conflict. If the keys exceed [MaxTxnWrites],
// it stops and fails the transaction with [ErrTooLarge]. After any error, the transaction cannot
// commit.
func (tx *Tx) DeleteRange(start, end []byte) (deleted int, err error) {
	r := tx.reader()
	defer r.observe("Tx.DeleteRange", start, 0).end(&err)
	return tx.deleteRange(r, start, end)
}

func (tx *Tx) deleteRange(r Reader, start, end []byte) (deleted int, err error) {
	if err := checkBounds(start, end); err != nil {
		return 0, tx.abort(err)
	}
	for row, err := range r.Scan(start, end, KeysOnly()) {
		if err != nil {
			return 0, tx.abort(err)
		}
		tx.Delete(row.Key)
		if err := tx.failure(); err != nil {
			return 0, err
		}
		deleted++
	}
	return deleted, nil
}

// DeletePrefix is [Tx.DeleteRange] for the keys that begin with prefix, which must not be empty.
func (tx *Tx) DeletePrefix(prefix []byte) (deleted int, err error) {
	r := tx.reader()
	defer r.observe("Tx.DeleteRange", prefix, 0).end(&err)
	start, end, err := prefixBounds(prefix)
	if err != nil {
		return 0, tx.abort(err)
	}
	return tx.deleteRange(r, start, end)
}

// abort keeps the transaction from committing, and returns err.
func (tx *Tx) abort(err error) error {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	tx.fail(err)
	return err
}

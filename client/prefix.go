package client

import (
	"bytes"
	"context"
	"iter"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// PrefixEnd returns the end of the span of keys that begin with prefix, for [Client.Scan],
// [Tx.Scan] and [Client.Watch]. If no key follows that span, it returns nil, which those methods
// take as unbounded. An empty prefix therefore selects all keys.
func PrefixEnd(prefix []byte) []byte { return kv.PrefixEnd(prefix) }

// ScanPrefix is [Client.Scan] for the keys that begin with prefix.
func (c *Client) ScanPrefix(
	ctx context.Context, prefix []byte, opts ...ScanOption,
) iter.Seq2[KeyValue, error] {
	return c.Scan(ctx, prefix, PrefixEnd(prefix), opts...)
}

// WatchPrefix is [Client.Watch] for the keys that begin with prefix.
func (c *Client) WatchPrefix(
	ctx context.Context, prefix []byte, opts ...WatchOption,
) iter.Seq2[Batch, error] {
	return c.Watch(ctx, prefix, PrefixEnd(prefix), opts...)
}

// WatchKey is [Client.Watch] for one key, which need not exist. It does not report longer keys that
// begin with the same bytes.
func (c *Client) WatchKey(
	ctx context.Context, key []byte, opts ...WatchOption,
) iter.Seq2[Batch, error] {
	if _, err := internalKey("watch", key); err != nil {
		return func(yield func(Batch, error) bool) {
			ctx, err := ctx, err
			defer c.observe(&ctx, "Watch", key).end(&err)
			yield(Batch{}, err)
		}
	}
	end := append(bytes.Clone(key), 0)
	return c.Watch(ctx, end[:len(key)], end, opts...)
}

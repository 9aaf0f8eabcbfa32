package bulk

import (
	"context"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// ClosePrefix makes an internal prefix refuse all reads and writes, except those of loads with this
// LoadOptions.Epoch. The epoch must be a result of Now for the prefix. See ranges/mode_spans.go.
func ClosePrefix(ctx context.Context, c ops.Conn, prefix []byte, epoch hlc.Timestamp) error {
	return changeSpan(ctx, c, prefix, epoch, 0)
}

// ReopenPrefix undoes each ClosePrefix within a prefix that had no higher epoch.
func ReopenPrefix(ctx context.Context, c ops.Conn, prefix []byte, epoch hlc.Timestamp) error {
	written, err := now(ctx, c.Raw(), prefix, kv.PrefixEnd(prefix), c.Timeout)
	if err != nil {
		return err
	}
	return changeSpan(ctx, c, prefix, epoch, max(written, epoch))
}

func changeSpan(ctx context.Context, c ops.Conn, prefix []byte, epoch, before hlc.Timestamp) error {
	value, err := proto.Marshal(&metapb.ClosedSpan{
		Prefix: prefix, Epoch: uint64(epoch), After: uint64(epoch), Before: uint64(before),
	})
	if err != nil {
		return err
	}
	return toRanges(ctx, c, kv.Request{
		Verb: kv.VerbMode, Flags: kv.FlagSpan, Key: prefix, End: kv.PrefixEnd(prefix),
		Value: value, Timestamp: max(epoch, before),
	}, func(*kv.Response) {})
}

// IsClosed reports whether any key with an internal prefix is closed.
func IsClosed(ctx context.Context, c ops.Conn, prefix []byte) (closed bool, err error) {
	query := kv.Request{
		Verb: kv.VerbMode, Flags: kv.FlagSpan, Key: prefix, End: kv.PrefixEnd(prefix),
	}
	err = toRanges(ctx, c, query, func(r *kv.Response) { closed = closed || len(r.Value) > 0 })
	return closed, err
}

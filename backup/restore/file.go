package restore

import (
	"context"
	"errors"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

const writingStep = "writing the file"

// Keys calls write with the native keys in the scope, in order, except for those that were attached
// to sessions or had expired. It needs no cluster. The slices are valid only during the call.
func Keys(
	ctx context.Context, b *format.Backup, o Options, write func(client.KeyValue) error,
) (result Result, err error) {
	if err := o.Check(); err != nil {
		return result, err
	}
	c, err := readContents(ctx, b, &o, o.At, &result)
	if err != nil {
		return result, err
	}
	defer c.close()
	c.scale.warn(&result)
	if o.Everything() {
		result.warnf("the file has only native keys, and no sessions, users or placement rules")
		if n, _ := c.usableKeyspaces(); n > 0 {
			result.warnf("the file lacks %s: write each with --keyspace", humanize.Plural(n, "etcd keyspace"))
		}
	}
	err = rows.Each(c.userKeys(ctx, &result, false), func(row rows.Row) error {
		if row.Deleted || kv.Expired(row.Expiry, c.At) {
			return nil
		}
		if result.Written++; result.Written%progressRows == 0 {
			o.report(Progress{writingStep, result.Bytes, c.keyBytes})
			if ctx.Err() != nil {
				return context.Cause(ctx)
			}
		}
		return write(client.KeyValue{
			Key: row.Key[1:], Value: row.Value, Expires: kv.ExpiryTime(row.Expiry),
		})
	})
	return result, err
}

// Snapshot writes the scope's keyspace as an etcd snapshot; see keyspaces.WriteSnapshot. It needs
// no cluster.
func Snapshot(
	ctx context.Context, b *format.Backup, o Options, path string,
) (result Result, err error) {
	if err := o.Check(); err != nil {
		return result, err
	}
	c, err := readContents(ctx, b, &o, o.At, &result)
	if err != nil {
		return result, err
	}
	defer c.close()
	if !o.RollBackAccess {
		if err := c.readLatestAccess(ctx, b, false, c.configs, &result); err != nil {
			return result, err
		}
	}
	o.report(Progress{Step: writingStep})
	source := c.keyspaceRows(ctx, func([]byte) {})
	info, err := keyspaces.WriteSnapshot(ctx, path, source, o.Revision)
	result.Keyspaces = []KeyspaceResult{{
		Name: info.Name, Keys: info.Keys, Leases: info.Leases, Written: info.Keys,
		Revision: info.Revision,
	}}
	return result, errors.Join(err, source.Close())
}

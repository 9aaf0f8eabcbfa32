package restore

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/client"
	model "github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/bulk"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// checkDeletions warns if the moment is inside a deletion, and names the largest. It is not an
// error, because the cluster really had that state.
func (c *contents) checkDeletions(ctx context.Context, result *Result) error {
	spans := []format.Span{c.o.userSpan()}
	for _, k := range c.keyspaces {
		spans = append(spans, prefixSpan(model.KeyRow(kv.KeyspaceHead(k.Name), nil)...))
	}
	var largest history.Deletion
	err := c.DeletionsInProgress(ctx, spans, func(d history.Deletion) {
		// In a whole cluster or keyspace, some queue is always being emptied key by key.
		if (d.Paged || c.o.Prefix != "") && d.Keys > largest.Keys {
			largest = d
		}
	})
	if d := largest; d.Keys > 0 {
		result.BeforeDeletion = d.From - 1
		result.warnf("this moment is inside a deletion of %s from %s to %s, which ran from %s to %s, so some of them are already gone: to get them all, use --at %d",
			humanize.Plural(d.Keys, "key"), describeKey(d.First), describeKey(d.Last),
			FormatTime(d.From), FormatTime(d.To), uint64(result.BeforeDeletion))
	}
	if err != nil && ctx.Err() == nil { // the restore itself does not need those objects
		result.warnf("cannot check whether this moment is inside a deletion: %v", err)
		return nil
	}
	return err
}

// awaitDeletions waits until the backup covers a moment, and has every deletion in the scope up to
// the present. An undelete would otherwise succeed with only the first pages.
func (r *run) awaitDeletions(ctx context.Context, b *format.Backup, at hlc.Timestamp) error {
	if !r.sameCluster {
		return invalidf("--undelete needs the cluster's own backup, and this one is of another cluster: check --endpoints and --backup, or restore the prefix with --as or --replace")
	}
	span := r.o.span()
	now, err := retry(ctx, r.cluster, func(ctx context.Context) (hlc.Timestamp, error) {
		return bulk.Now(ctx, r.cluster.Raw(), span.Start, span.End)
	})
	if err != nil {
		return err
	}
	for began := time.Now(); ; {
		s, err := history.Locate(ctx, b, at)
		if err == nil && s.End() < now {
			err = r.checkNoDeletion(ctx, s.End(), now)
		}
		if !errors.Is(err, history.ErrNotCovered) || time.Since(began) > maxLogWait {
			return err
		}
		rec, failed := r.cluster.records.Backup(ctx, b.ID())
		if failed != nil || !agentRuns(&rec) {
			return err
		}
		r.o.report(Progress{Step: "waiting for the running backup"})
		if err := ctxtime.Sleep(ctx, history.ListInterval); err != nil {
			return err
		}
	}
}

// checkNoDeletion returns an error if a key in the scope was deleted in (after, upto].
func (r *run) checkNoDeletion(ctx context.Context, after, upto hlc.Timestamp) error {
	span := r.o.span()
	err := rows.Each(bulk.Export(ctx, r.cluster.Raw(), bulk.ExportOptions{
		Start: span.Start, End: span.End, Versions: true, After: after, At: upto,
		Timeout: r.cluster.Timeout,
	}), func(row rows.Row) error {
		if !row.Deleted {
			return nil
		}
		return ops.Errorf(history.ErrNotCovered, "keys were deleted after %s, where the backup's log ends: let its agent catch up or run flotilla backup run --once, or use --replace or --as instead of --undelete", FormatTime(after))
	})
	if errors.Is(err, client.ErrTooOld) {
		return fmt.Errorf("the backup's log from that moment ends at %s, and the cluster has discarded the history since then: use --replace or --as instead of --undelete", FormatTime(after))
	}
	return err
}

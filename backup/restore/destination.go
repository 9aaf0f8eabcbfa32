package restore

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/client"
	model "github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/bulk"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	// clockMargin is how far another cluster's clock must be past the backup's newest checkpoint.
	// The source's nodes may have been up to 5 s ahead of the one that resolved the checkpoint, and
	// went on writing for a few seconds after it.
	clockMargin = 10 * time.Second
	// maxClockWait is the longest wait for that. A longer one means that a clock is wrong.
	maxClockWait = time.Minute
)

// checkEmpty returns an error if the destination has data that the restore may not overwrite.
func (r *run) checkEmpty(ctx context.Context) error {
	if r.o.Replace && (r.standby == nil || !r.standby.needsEmpty) || r.o.Undelete ||
		r.result.Resumed {
		return nil
	}
	to := r.o.Destination()
	remedy := "add --replace to overwrite it (--dry-run shows what would change), or restore under another name with --as"
	if to.Everything() {
		remedy = "check --endpoints, restore a part with --prefix or --keyspace, or add --replace to overwrite everything (--dry-run shows what would change)"
	}
	if r.standby != nil {
		remedy = "check --endpoints, or add --replace to overwrite everything"
	}
	span := to.userSpan()
	row, err := r.cluster.first(ctx, span)
	for err == nil && row.Marks.OfLock() && !to.Everything() { // such a restore leaves locks alone
		span.Start = append(slices.Clip(row.Key), 0)
		row, err = r.cluster.first(ctx, span)
	}
	if err != nil {
		return err
	}
	if row.Key != nil {
		return ops.Errorf(client.ErrConflict, "the destination is not empty, it has the key %s: %s",
			humanize.Key(row.Key[:min(len(row.Key), 1+shownPrefixBytes)]), remedy)
	}
	existing, err := r.existingKeyspaces(ctx)
	if err != nil {
		return err
	}
	states, err := inParallel(ctx, existing,
		func(ctx context.Context, k keyspaces.Info) (keyspaces.State, error) {
			return r.cluster.stat(ctx, k.Name)
		})
	for i, s := range states {
		if s.Used {
			return ops.Errorf(client.ErrConflict, "the destination is not empty, keyspace %s has keys or leases: %s", existing[i].Name, remedy)
		}
	}
	return err
}

// existingKeyspaces returns the names of the destination's keyspaces, and whether each is removed.
// It reads their heads, because the driver's list of ranges may lack a new keyspace.
func (r *run) existingKeyspaces(ctx context.Context) ([]keyspaces.Info, error) {
	c, all := r.cluster, r.o.Destination().keyspaceSpan()
	starts, err := bulk.Boundaries(ctx, c.Raw(), all.Start, all.End, c.Timeout)
	if err != nil {
		return nil, err
	}
	var spans []format.Span
	for _, start := range starts {
		if kv.IsKeyspaceHead(start) {
			spans, all.Start = append(spans, format.Span{Start: all.Start, End: start}), start
		}
	}
	lists, err := inParallel(ctx, append(spans, all), c.keyspacesIn)
	return slices.Concat(lists...), err
}

// keyspacesIn is existingKeyspaces for a span, which usually has one.
func (c *cluster) keyspacesIn(
	ctx context.Context, span format.Span,
) (list []keyspaces.Info, _ error) {
	for !span.IsEmpty() {
		row, err := c.first(ctx, span)
		if err != nil || row.Key == nil {
			return list, err
		}
		h, err := model.DecodeHead(row.Value)
		if err != nil || !kv.IsKeyspaceHead(row.Key) {
			return nil, fmt.Errorf("list the cluster's keyspaces: row %s is not a keyspace's head", humanize.Key(row.Key))
		}
		name := string(row.Key[1 : len(row.Key)-1])
		list = append(list, keyspaces.Info{Name: name, Removed: h.Removed})
		span.Start = kv.KeyspaceEnd(row.Key)
	}
	return list, nil
}

// checkRoom returns an error if the nodes' disks cannot hold what the restore adds. It counts the
// data uncompressed, and assumes that it replaces what the destination's ranges already hold.
func (r *run) checkRoom(ctx context.Context, rules *metapb.RuleSet) error {
	if r.o.SkipSpaceCheck {
		return nil
	}
	status, err := callAdmin(ctx, r.cluster, adminpb.AdminClient.Status, &adminpb.StatusRequest{})
	if err != nil {
		return err
	}
	need := r.contents.totalBytes()
	if r.o.Replace || r.result.Resumed {
		span := r.o.Destination().span()
		request := &adminpb.ListRangesRequest{Start: span.Start, End: span.End}
		ranges, err := ops.ListPages(request, func() (*adminpb.ListRangesReply, error) {
			return callAdmin(ctx, r.cluster, adminpb.AdminClient.ListRanges, request)
		})
		if err != nil {
			return err
		}
		for _, info := range ranges {
			need -= info.GetStats().GetLiveBytes()
		}
	}
	return checkDisks(status.GetNodes(), need, replicasOf(rules, r.o.Destination()))
}

// checkValueSize returns an error if the backup has a native value above the nodes' limit. Values
// in keyspaces are not subject to it. The keys are read only if the backup's bound is too large.
func (r *run) checkValueSize(ctx context.Context) error {
	span := r.o.userSpan()
	if span.IsEmpty() {
		return nil
	}
	if err := r.tryValue(ctx, r.contents.MaxValue(span)); !errors.Is(err, client.ErrTooLarge) {
		return err
	}
	var key []byte
	var size int64
	measure := func(row rows.Row) error {
		if n := int64(len(row.Value)); n > size && !row.Deleted {
			key, size = append(key[:0], row.Key...), n
		}
		return nil
	}
	keys := r.contents.attached.Mark(ctx, r.contents.Rows(ctx, span),
		func(_ uint64, row rows.Row) error {
			if !r.o.Everything() { // only a full restore writes the keys of sessions
				return nil
			}
			return measure(row)
		})
	if err := rows.Each(keys, measure); err != nil {
		return err
	}
	err := r.tryValue(ctx, size)
	if errors.Is(err, client.ErrTooLarge) {
		return ops.Errorf(client.ErrTooLarge, "the key %s has a value of %d bytes, which is above the nodes' limit: restart them with a larger --max-value-size, or restore other keys with --prefix",
			humanize.Key(key[:min(len(key), 1+shownPrefixBytes)]), size)
	}
	return err
}

// tryValue submits a value of some size as a dry run, because only the nodes know their limit.
func (r *run) tryValue(ctx context.Context, size int64) error {
	key := r.o.Destination().userSpan().Start
	if len(key) == 1 { // the empty key is invalid
		key = []byte{kv.UserPrefix, 0}
	}
	row := rows.Row{Key: key, Value: make([]byte, size)}
	_, err := bulk.Load(ctx, r.cluster.Raw(), rows.FromSlice([]rows.Row{row}), bulk.LoadOptions{
		Start: key, End: append(slices.Clip(key), 0), DryRun: true, Timeout: r.cluster.Timeout,
	})
	return err
}

// replicasOf returns the number of replicas in the most specific rule that covers a whole scope.
func replicasOf(rules *metapb.RuleSet, s Scope) (replicas int) {
	longest := -1
	for _, rule := range rules.GetRules() {
		switch prefix := rule.GetPrefix(); {
		case rule.GetKeyspace() == "" && len(prefix) > longest &&
			bytes.HasPrefix([]byte(s.Prefix), prefix):
			longest, replicas = len(prefix), int(rule.GetReplicas())
		case rule.GetKeyspace() != "" && rule.GetKeyspace() == s.Keyspace:
			return int(rule.GetReplicas())
		}
	}
	return replicas
}

// checkDisks returns an error unless the live nodes can hold the replicas of need bytes. A node
// holds at most one replica of each range, so more free space than need does not help.
func checkDisks(nodes []*adminpb.NodeStatus, need int64, replicas int) error {
	var usable int64
	live := 0
	for _, n := range nodes {
		if !n.GetLive() {
			continue
		}
		live++
		reserve := min(defaults.ReserveBytes, n.GetDiskBytes()/10)
		switch free := n.GetDiskFreeBytes(); {
		case n.GetReadOnly():
		case n.GetDiskBytes() == 0: // not known
			usable += need
		case free > reserve:
			usable += min(need, int64(min(free-reserve, math.MaxInt64)))
		}
	}
	if replicas = min(replicas, live); need <= 0 || usable >= need*int64(replicas) {
		return nil
	}
	return fmt.Errorf("the cluster is too small: %s of %s need %s, but its disks have room for %s; add nodes or free disk space, or pass --skip-space-check if the data compresses well",
		humanize.Plural(replicas, "replica"), humanize.Bytes(need),
		humanize.Bytes(need*int64(replicas)), humanize.Bytes(usable))
}

// recordedCheckpoint returns how far the cluster knows the backup's log to reach, or 0.
func (r *run) recordedCheckpoint(ctx context.Context, b *format.Backup) (hlc.Timestamp, error) {
	all, err := retry(ctx, r.cluster, r.cluster.records.Backups)
	for _, rec := range all {
		// A timeline's first checkpoint is recorded before it has any log file.
		if r.sameCluster && rec.Name == b.ID() && rec.Base != 0 {
			return rec.Checkpoint, nil
		}
	}
	return 0, err
}

// clockWait returns how long the cluster's clock needs to pass every version of the source.
func (r *run) clockWait(ctx context.Context) (time.Duration, error) {
	now, err := r.cluster.now(ctx)
	if err != nil {
		return 0, err
	}
	behind := time.Duration(r.contents.Checkpoint.Wall()-now.Wall()) * time.Millisecond
	wait := behind
	if !r.sameCluster && r.standby == nil { // a promotion waits instead
		wait += clockMargin
	}
	if wait > maxClockWait {
		return 0, fmt.Errorf("the cluster's clock is %s behind the end of the backup, so versions and revisions would repeat: correct the nodes' clocks, or wait", humanize.Seconds(behind.Seconds()))
	}
	return wait, nil
}

// awaitClock waits until new versions are above all that the source has issued. The client passes
// the timestamp that it has seen to every node that it writes to.
func (r *run) awaitClock(ctx context.Context) error {
	for {
		wait, err := r.clockWait(ctx)
		if err != nil || wait <= 0 {
			return err
		}
		r.o.report(Progress{Step: "waiting until the cluster's clock is past the backup"})
		if err := ctxtime.Sleep(ctx, wait); err != nil {
			return err
		}
	}
}

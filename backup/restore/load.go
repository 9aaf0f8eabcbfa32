package restore

import (
	"context"
	"errors"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops/bulk"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// loadKeys loads the native keys that were not attached to sessions.
func (r *run) loadKeys(ctx context.Context) error {
	span := r.o.Destination().userSpan()
	if span.IsEmpty() {
		return nil
	}
	r.progress(0)
	if !r.o.DryRun {
		err := bulk.Split(ctx, r.cluster.Client, r.contents.splitKeys, r.cluster.Timeout)
		if err != nil {
			return err
		}
	}
	meter, err := r.newQuotaMeter(ctx)
	if err != nil {
		return err
	}
	defer r.warnOfQuotas(meter)
	source := r.contents.userKeys(ctx, &r.result, r.o.Everything())
	// The source marks the keys of sessions as deleted. A full restore writes them later,
	// with their sessions. A rollback of a prefix leaves them alone: if such a key still exists,
	// it belongs to a process that is still running.
	keep := !r.o.Replace || !r.o.Everything() && r.o.Destination().Prefix == r.o.Prefix
	var keepAfter hlc.Timestamp
	if r.o.Undelete { // the keys are absent at the backup's end, but may have been written since
		keepAfter = r.contents.End()
	}
	var epoch hlc.Timestamp
	if r.closes && !r.o.DryRun {
		epoch = r.epoch
	}
	now, err := r.cluster.now(ctx)
	if err != nil {
		return errors.Join(err, source.Close())
	}
	expired := &expiredRows{Iterator: source, from: r.contents.At, to: now}
	defer expired.warn(&r.result)
	counts, err := bulk.Load(ctx, r.cluster.Raw(), expired, bulk.LoadOptions{
		Start: span.Start, End: span.End, Replace: r.o.Replace, DryRun: r.o.DryRun,
		Locks:     r.o.Everything(),
		Keep:      func(row rows.Row) bool { return keep && row.Deleted },
		KeepAfter: keepAfter, Epoch: epoch, Timeout: r.cluster.Timeout, Meter: meter,
		Progress: func(c bulk.Counts) { r.progress(min(c.Bytes, r.contents.keyBytes)) },
	})
	r.result.Written, r.result.Unchanged = counts.Written, counts.Unchanged
	if r.result.Deleted = counts.Deleted; counts.Locked > 0 {
		r.result.Incomplete = true
		r.result.warnf("%s not restored, because locks or elections now use their names: restore the prefix with --as to get the values", humanize.Plural(counts.Locked, "key"))
	}
	if r.o.Undelete || r.o.DryRun { // clients are served, and an undelete must keep their writes
		r.result.Unchanged += counts.Newer
	} else if counts.Newer > 0 && err == nil { // only expiries are written meanwhile
		err = errors.New("a key expired just as it was being overwritten")
	}
	r.loaded += r.contents.keyBytes
	return errors.Join(err, source.Close())
}

// loadKeyspaces loads the backup's keyspaces, and removes those that it did not have.
func (r *run) loadKeyspaces(ctx context.Context) error {
	if r.o.Prefix != "" {
		return nil
	}
	if r.standby != nil {
		return r.mirrorKeyspaces(ctx)
	}
	if err := r.loadSavedKeyspaces(ctx); err != nil || !r.o.Everything() {
		return err
	}
	if err := r.removeKeyspaces(ctx); err != nil || r.o.DryRun || r.sameCluster {
		return err
	}
	return r.raiseOtherKeyspaces(ctx)
}

// raiseOtherKeyspaces raises the revisions of the destination's empty keyspaces that the backup
// lacks. The source may have used their names. Reconnecting clients create such keyspaces by
// reading, which leaves no rows, so only the range boundaries reveal them.
func (r *run) raiseOtherKeyspaces(ctx context.Context) error {
	c := r.cluster
	heads, err := c.keyspaceHeads(ctx)
	if err != nil {
		return err
	}
	var names []string
	for _, head := range heads {
		name := string(head[1 : len(head)-1])
		if saved, found := find(r.contents.keyspaces, name); !found || saved.Removed {
			names = append(names, name)
		}
	}
	_, err = inParallel(ctx, names, func(ctx context.Context, name string) (any, error) {
		s, err := c.stat(ctx, name)
		if err != nil || s.Used {
			return nil, err
		}
		// Keeping the settings of a deleted keyspace would recreate it.
		return keyspaces.Clear(ctx, c.Client, keyspaces.Options{
			Name: name, KeepSettings: s.Exists, Timeout: c.Timeout,
		})
	})
	return err
}

// extraKeyspaces returns the keyspaces that a full restore removes.
func (r *run) extraKeyspaces(ctx context.Context) (names []string, err error) {
	existing, err := r.existingKeyspaces(ctx)
	for _, k := range existing {
		// A keyspace that was being loaded cannot be restored, and is left as it is.
		saved, found := find(r.contents.keyspaces, k.Name)
		if r.o.Replace && !k.Removed && (!found || saved.Removed) {
			names = append(names, k.Name)
		}
	}
	return names, err
}

func (r *run) removeKeyspaces(ctx context.Context) error {
	names, err := r.extraKeyspaces(ctx)
	if r.result.KeyspacesRemoved = names; err != nil || r.o.DryRun {
		return err
	}
	_, err = inParallel(ctx, names, func(ctx context.Context, name string) (any, error) {
		o := keyspaces.Options{Name: name, Replace: r.o.Replace, Timeout: r.cluster.Timeout}
		if !r.o.RollBackAccess {
			// Its clients' next write would create a removed keyspace again, open to everyone.
			auth, err := r.cluster.auth(ctx, kv.KeyspaceHead(name))
			if err != nil {
				return nil, err
			}
			o.KeepSettings = auth.Enabled
		}
		return keyspaces.Clear(ctx, r.cluster.Client, o)
	})
	return err
}

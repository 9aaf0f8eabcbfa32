package restore

import (
	"context"
	"errors"
	"fmt"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/bulk"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A restore of a prefix closes its destination; ranges/mode_spans.go shows what that guarantees.
// The marker is stored first and removed last, so the status names every closed prefix, and how to
// reopen it. Each run takes its epoch after it has read the marker and before it claims it, so a
// run that takes over has the higher one.

// closedPrefix returns what a marker's restore closes or reopens. A full restore closes nothing,
// but may have superseded one that did.
func (m *marker) closedPrefix() []byte {
	if len(m.state.Destination) == 0 {
		return []byte{kv.UserPrefix}
	}
	return m.state.Destination
}

func (c *cluster) newEpoch(ctx context.Context, m *marker) (hlc.Timestamp, error) {
	return retry(ctx, c, func(ctx context.Context) (hlc.Timestamp, error) {
		return bulk.Now(ctx, c.Raw(), m.closedPrefix(), kv.PrefixEnd(m.closedPrefix()))
	})
}

// closeSpan stops the clients of a prefix, and makes the checks that their writes could outdate.
func (r *run) closeSpan(ctx context.Context) error {
	m := r.marker
	r.o.report(Progress{Step: "closing the prefix"})
	if err := bulk.ClosePrefix(ctx, r.cluster.Conn, m.closedPrefix(), r.epoch); err != nil {
		return fmt.Errorf("close the prefix: %w", err)
	}
	if err := r.checkStopped(ctx); err != nil {
		return err
	}
	m.state.Phase = phaseLoading
	return r.holder.Put(ctx, m.encode())
}

// reopenSpan admits the clients again, if the restore or one that it has superseded stopped them.
func (r *run) reopenSpan(ctx context.Context) error {
	if !r.marker.Closed {
		return nil
	}
	if err := bulk.ReopenPrefix(ctx, r.cluster.Conn, r.marker.closedPrefix(), r.epoch); err != nil {
		return fmt.Errorf("reopen the prefix: %w", err)
	}
	return nil
}

// withdraw ends a restore of a prefix that has failed before its first write, unless its marker
// also stands for the writes of an earlier one.
func (r *run) withdraw(ctx context.Context, cause error) error {
	if r.inherited {
		return r.stop(ctx, cause)
	}
	undo := context.WithoutCancel(ctx)
	err := errors.Join(r.reopenSpan(undo), r.reopen(undo))
	if err == nil {
		err = r.holder.Remove(undo)
	}
	if err != nil {
		return r.stop(ctx, errors.Join(cause, err))
	}
	return cause
}

func (c *cluster) isClosed(ctx context.Context, m *marker) (bool, error) {
	status, err := callAdmin(ctx, c, adminpb.AdminClient.Status, &adminpb.StatusRequest{})
	if err != nil || version.Cluster(status.GetClusterVersion()) < version.ClosedSpans {
		return false, err
	}
	return bulk.IsClosed(ctx, c.Conn, m.closedPrefix())
}

// abandonSpan fences a marker's restore, and reopens its prefix.
func (c *cluster) abandonSpan(ctx context.Context, m *marker) error {
	epoch, err := c.newEpoch(ctx, m)
	if err != nil {
		return err
	}
	return bulk.ReopenPrefix(ctx, c.Conn, m.closedPrefix(), epoch)
}

// CloseUnfinished closes the prefixes of interrupted restores again. A recovery calls it before it
// admits clients, because the surviving replicas may have missed the closing.
func CloseUnfinished(ctx context.Context, conn ops.Conn) error {
	c := newCluster(conn.Client, conn.Timeout)
	all, err := c.overlapping(ctx, &marker{})
	for _, m := range all {
		if err != nil || !m.Closed || m.Full || m.state.Phase == phaseLoaded {
			continue
		}
		var epoch hlc.Timestamp
		if epoch, err = c.newEpoch(ctx, m); err == nil {
			err = bulk.ClosePrefix(ctx, c.Conn, m.closedPrefix(), epoch)
		}
	}
	return err
}

package restore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/bulk"
	"github.com/flotilla-kv/flotilla/ops/record"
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

func (c *cluster) canClose(ctx context.Context) (bool, error) {
	status, err := callAdmin(ctx, c, adminpb.AdminClient.Status, &adminpb.StatusRequest{})
	return version.Cluster(status.GetClusterVersion()) >= version.ClosedSpans, err
}

func (c *cluster) isClosed(ctx context.Context, m *marker) (bool, error) {
	if can, err := c.canClose(ctx); !can {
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

// closeHalfRestored gives a standby an interrupted restore for each prefix that its primary had
// closed at the promotion's version.
func (p *promotion) closeHalfRestored(ctx context.Context) error {
	if p.backup == nil || p.backup.ID() != p.progress().GetBackup() {
		return nil
	}
	limited, cancel := p.Limit(ctx)
	defer cancel()
	loads, err := p.backup.UnfinishedLoads(limited, nil, p.result.Version)
	if err != nil && !p.options.AsIs {
		return err
	}
	loads = slices.DeleteFunc(loads, func(l format.Loading) bool {
		return !l.Closed || len(l.Prefix) < 2 // a full restore closes no prefix
	})
	if len(loads) == 0 {
		return nil
	}
	if can, err := p.canClose(ctx); !can {
		return cmp.Or(err, errors.New("run flotilla upgrade finalize first"))
	}
	for _, l := range loads {
		scope := Scope{Prefix: string(l.Prefix[1:])}
		m := newMarker(&Options{Scope: scope}, 0)
		m.Closed, m.state.Request, m.state.Began, m.state.Stopped = true, "", l.Began, true
		m.Description = fmt.Sprintf("%v, which the primary had begun,", scope)
		m.Advice = scope.IncompleteAdvice()
		holder := record.NewHolder(p.Conn, m.Header)
		holder.Shared = true // with an earlier run of the promotion
		if err := holder.Put(ctx, m.encode()); err != nil {
			return err
		}
		p.warnf("the %v is half restored, and refuses its clients until you %s", scope, m.Advice)
	}
	return CloseUnfinished(ctx, p.Conn)
}

// CloseUnfinished closes the prefixes of interrupted restores again. A recovery calls it before it
// admits clients, because the surviving replicas may have missed the closing.
func CloseUnfinished(ctx context.Context, conn ops.Conn) error {
	c := newCluster(conn.Client, conn.Timeout)
	all, err := c.overlapping(ctx, &marker{})
	for _, m := range all {
		if err == nil && m.keepsClosed() {
			err = c.closeAgain(ctx, m)
		}
	}
	return err
}

// keepsClosed reports whether the marker's prefix must refuse its clients.
func (m *marker) keepsClosed() bool { return m.Closed && !m.Full && m.state.Phase != phaseLoaded }

// closeAgain closes a marker's prefix. That fences a running restore, unless it has ended since the
// marker was read. Nothing else would then reopen the prefix.
func (c *cluster) closeAgain(ctx context.Context, m *marker) error {
	epoch, err := c.newEpoch(ctx, m)
	if err != nil {
		return err
	}
	if err := bulk.ClosePrefix(ctx, c.Conn, m.closedPrefix(), epoch); err != nil {
		return err
	}
	now, err := c.overlapping(ctx, m)
	if err != nil || slices.ContainsFunc(now, (*marker).keepsClosed) {
		return err
	}
	return bulk.ReopenPrefix(ctx, c.Conn, m.closedPrefix(), epoch)
}

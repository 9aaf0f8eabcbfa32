package cli

import (
	"context"
	"strconv"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/clockstep"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// refreshTimeout limits how long ClusterClock.Display delays the output.
const refreshTimeout = time.Second

// ClusterClock relates the cluster time to the time of day. It queries a node once, when first
// needed, so all rows of a snapshot are converted alike.
type ClusterClock struct {
	c       *client.Client
	timeout time.Duration
	report  *adminpb.ShowClockReply
	queried time.Time
}

// ClusterClock returns the clock of c's cluster.
func (a *App) ClusterClock(c *client.Client) *ClusterClock {
	return &ClusterClock{c: c, timeout: a.Timeout}
}

// Report returns a node's report on the cluster time.
func (k *ClusterClock) Report(ctx context.Context) (_ *adminpb.ShowClockReply, err error) {
	if k.queried.IsZero() {
		if k.report, err = clockstep.Show(ctx, k.c, k.timeout); err != nil {
			return nil, ops.StatusError(err)
		}
		k.queried = time.Now()
	}
	return k.report, nil
}

// CheckTimestamp refuses the result of ParseTimestamp if text is a time or an age that the
// cluster's timestamps do not match.
func (k *ClusterClock) CheckTimestamp(ctx context.Context, text string, at hlc.Timestamp) error {
	if _, err := strconv.ParseUint(text, 10, 64); err == nil || at == 0 {
		return nil
	}
	r, err := k.Report(ctx)
	if err != nil {
		return err
	}
	if err := hlc.TimeOfDayOf(r).Check(at); err != nil {
		return Usagef("--at %s: %v", text, err)
	}
	return nil
}

// TimeOfDay converts an expiry for output. The zero time stays zero.
func (k *ClusterClock) TimeOfDay(ctx context.Context, t time.Time) (time.Time, error) {
	if t.IsZero() {
		return t, nil
	}
	r, err := k.Report(ctx)
	return kv.ExpiryTime(clockstep.Shift(t.UnixMilli(), -r.GetSkewMillis())), err
}

// Display is like TimeOfDay, for output that must not fail: a watch, or a committed transaction. It
// renews a report that is over a second old, and keeps it if no node responds.
func (k *ClusterClock) Display(ctx context.Context, t time.Time) time.Time {
	if !t.IsZero() && time.Since(k.queried) > time.Second {
		if r, err := clockstep.Show(ctx, k.c, ops.Extend(k.c, refreshTimeout)); err == nil {
			k.report = r
		}
		k.queried = time.Now()
	}
	t, _ = k.TimeOfDay(ctx, t) // sends no request
	return t
}

package cli

import (
	"context"
	"strconv"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// ShowClock returns a node's report on the cluster time, or nil if its release has none.
func ShowClock(ctx context.Context, c *client.Client) (reply *adminpb.ShowClockReply, err error) {
	err = c.Admin(ctx, func(ctx context.Context, a adminpb.AdminClient) (err error) {
		reply, err = a.(adminpb.ClockClient).ShowClock(ctx, &adminpb.ShowClockRequest{})
		return err
	})
	if err == nil || status.Code(err) == codes.Unimplemented {
		return reply, nil
	}
	return nil, AdminError(err)
}

// CheckTimestamp refuses the result of ParseTimestamp if text is a time or an age that the
// cluster's timestamps do not match.
func CheckTimestamp(ctx context.Context, c *client.Client, text string, at hlc.Timestamp) error {
	if _, err := strconv.ParseUint(text, 10, 64); err == nil || at == 0 {
		return nil
	}
	r, err := ShowClock(ctx, c)
	if err != nil {
		return err
	}
	if err := hlc.CheckTimeOfDay(at, r.GetSkewMillis(), r.GetCorrectedMillis()); err != nil {
		return Usagef("--at %s: %v", text, err)
	}
	return nil
}

// TimeOfDay converts a cluster time, such as an expiry, for display. The zero time stays zero.
func TimeOfDay(ctx context.Context, c *client.Client, t time.Time) (time.Time, error) {
	if t.IsZero() {
		return t, nil
	}
	r, err := ShowClock(ctx, c)
	return t.Add(-time.Duration(r.GetSkewMillis()) * time.Millisecond), err
}

package clustercmd

import (
	"context"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/ops"
)

// poll passes the placement driver's replies to check, until that is done or fails. While the
// driver moves to another node, poll retries without calling keepAlive, so --timeout applies.
func poll[Reply any](
	ctx context.Context, verb string, interval time.Duration, keepAlive func(),
	fetch func() (Reply, error), check func(Reply) (done bool, err error),
) error {
	for {
		if reply, err := fetch(); err == nil {
			keepAlive()
			if done, err := check(reply); done || err != nil {
				return err
			}
		} else if ctx.Err() != nil || !ops.Transient(err) {
			return err
		}
		if ctxtime.Sleep(ctx, interval) != nil {
			return &client.Error{
				Verb: verb, Kind: client.ErrUnavailable, Cause: ctx.Err(),
				Detail: "the cluster did not report any progress",
			}
		}
	}
}

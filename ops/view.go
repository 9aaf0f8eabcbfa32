package ops

import (
	"context"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/internal/friend"
)

// View is like client.Client.View, but all of its calls read the same snapshot.
type View func(context.Context, func(client.Reader) error) error

// NewView takes a view's snapshot.
func NewView(ctx context.Context, c *client.Client) (View, error) {
	env := friend.Of(c).Env()
	at, uncovered, failed, cause := plumbing.CollectClocks(ctx, env)
	if err := ResponseError("view", &failed, cause); err != nil {
		return nil, err
	}
	if len(uncovered) > 0 {
		env = plumbing.Confirming(env, at, uncovered)
	}
	runner := friend.Static[client.Client]().NewTxnRunner(env, 0)
	return func(ctx context.Context, f func(client.Reader) error) error {
		return runner.ViewAt(ctx, client.Version(at), f)
	}, nil
}

// ViewScan gives a scan a view's snapshot, so that it delays no writer.
func ViewScan() client.ScanOption { return friend.Static[client.Client]().ViewScan() }

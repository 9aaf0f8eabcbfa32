package observe

import (
	"context"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/browse"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// BreakLock takes a lock or an election of package recipes from its holder, whose session
// continues. The error is client.ErrNotFound if it has no holder.
func BreakLock(ctx context.Context, c *client.Client, name []byte) error {
	prefix := []byte(string(name) + kv.TicketKeySuffix + "/")
	for row, err := range c.ScanPrefix(ctx, prefix, client.KeysOnly(), ops.WithLockKeys()) {
		if err != nil {
			return err
		}
		if owner, _, _, ok := browse.CutWaiter(row.Key); ok && owner == string(name) {
			// A transaction could retry, and then remove the next holder too.
			op := friend.Static[client.Client]().DeleteLockOp(row.Key)
			return c.Batch(ctx, []client.Op{op})[0].Err
		}
	}
	return ops.Errorf(client.ErrNotFound, "no lock or election %q is held: flotilla locks lists them", name)
}

package bulk

import (
	"context"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/friend"
)

// DeleteSpan is client.Client.DeleteRangeSnapshot, and calls progress with the running count after
// each page. progress must not block or use the client.
func DeleteSpan(
	ctx context.Context, c *client.Client, start, end []byte, progress func(keys uint64),
) (deleted int64, before client.Version, err error) {
	return friend.Of(c).DeleteRange(ctx, start, end, progress)
}

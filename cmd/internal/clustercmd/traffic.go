package clustercmd

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/observe"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// The commands of this package add figures from the nodes' activity records to their output. They
// omit the figures if no node provides them.

const (
	// trafficTimeout limits the delay that these figures add to a command.
	trafficTimeout = 1500 * time.Millisecond
	// A range's description names at most maxHotKeys, each with at least minHotRate requests per
	// second.
	maxHotKeys = 3
	minHotRate = 10
)

func perSecond(rate float64) string {
	if rate < 10 {
		return fmt.Sprintf("%.1f/s", rate)
	}
	return fmt.Sprintf("%.0f/s", rate)
}

// hotKeysOf returns the hottest keys of a range that the caller may read.
func hotKeysOf(ctx context.Context, c *client.Client, d *metapb.RangeDescriptor) []observe.HotKey {
	opts := observe.HotOptions{Limit: maxHotKeys}
	start, end, users := d.GetStart(), d.GetEnd(), []byte{kv.UserPrefix}
	switch {
	case kv.IsKeyspaceHead(start):
		opts.Keyspace = cli.KeyspaceName(start)
	case bytes.HasPrefix(start, users):
		if opts.Start = start[1:]; bytes.HasPrefix(end, users) {
			opts.End = end[1:]
		}
	default:
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, ops.Extend(c, trafficTimeout))
	defer cancel()
	if opts.Keyspace == "" && len(opts.Start)+len(opts.End) == 0 {
		opts.Start = []byte{0} // an empty selection would include the keyspaces
	}
	hot, err := observe.New(c).Hot(ctx, opts)
	if err != nil {
		return nil
	}
	return slices.DeleteFunc(hot.Keys, func(k observe.HotKey) bool {
		return k.Requests < minHotRate
	})
}

func hotKeyText(k *observe.HotKey) string {
	return fmt.Sprintf("%s: reads %s, writes %s", k.Label, perSecond(k.Reads), perSecond(k.Writes))
}

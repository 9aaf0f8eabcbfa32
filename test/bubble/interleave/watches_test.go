package interleave

import (
	"math/rand/v2"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/test/history"
)

func eventRows(events []client.Event) (rows []history.Row) {
	for _, e := range events {
		r := history.Row{
			Key: string(e.Key), Value: string(e.Value), Version: uint64(e.Version), Absent: e.Deleted,
		}
		if !e.Expires.IsZero() {
			r.Expires = e.Expires.UnixMilli()
		}
		rows = append(rows, r)
	}
	return rows
}

// watchStart returns a recent version, or 0 for the present.
func (c *call) watchStart() uint64 { return c.newestSeen(c.key).Version * rand.Uint64N(2) }

// recordBatch records what a watch has delivered. If both versions are known, it must be all changes
// between them.
func (c *call) recordBatch(rows []history.Row, after, upTo uint64) {
	o := c.begin(history.Stale)
	if o.Reads = rows; after != 0 && upTo != 0 {
		o.Watched, o.After, o.Snapshot = c.keys, after, upTo
	}
	c.record(o, history.Succeeded)
}

func watch(c *call) {
	start, end := spanOf(c.keys)
	after, ordered := c.watchStart(), c.kind == "watch"
	var options []client.WatchOption
	if after != 0 {
		options = append(options, client.AfterVersion(client.Version(after)))
	}
	if !ordered {
		options = append(options, client.Unordered())
	}
	for b, err := range c.client.Watch(c.ctx, start, end, options...) {
		if err != nil {
			return
		}
		if !ordered {
			after = 0
		}
		c.recordBatch(eventRows(b.Events), after, uint64(b.Version))
		after = uint64(b.Version)
	}
}

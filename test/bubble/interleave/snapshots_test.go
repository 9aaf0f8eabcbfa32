package interleave

// The reads of several keys that only a snapshot makes correct.

import (
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/test/history"
)

func getAll(c *call) {
	o, keys := c.begin(history.Strict), some(c.someSpan())
	results, err := c.client.GetAll(c.ctx, asBytes(keys)...)
	for i, r := range results {
		_ = addRead(o, keys[i], r, nil)
	}
	c.finish(o, err)
}

func view(c *call) {
	o, reads := c.begin(history.View), c.someReads()
	c.finish(o, c.client.View(c.ctx, func(from client.Reader) error {
		err := reads(o, from)
		o.Snapshot = uint64(from.Snapshot())
		return err
	}))
}

// uncommittedTxn reads in an explicit transaction, which is a view until it commits.
func uncommittedTxn(c *call) {
	o, tx := c.begin(history.View), c.client.Begin(c.ctx)
	defer tx.Rollback()
	err := c.someReads()(o, tx)
	o.Snapshot = uint64(tx.Snapshot())
	c.finish(o, err)
}

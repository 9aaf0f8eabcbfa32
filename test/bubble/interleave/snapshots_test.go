package interleave

// The reads of several keys that only a snapshot makes correct.

import (
	"math/rand/v2"

	"google.golang.org/grpc/metadata"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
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

// apiPages lists a span in small pages.
func apiPages(c *call) {
	o, keys := c.begin(history.View), c.someSpan()
	start, end := spanOf(keys)
	request := &apipb.ReadRequest{
		Spans: []*apipb.Span{{Start: start, End: end}}, Limit: 1 + rand.Uint32N(3), Reverse: chance(0.3),
	}
	var rows []*apipb.Row
	for more := true; more; more = request.Cursor != "" {
		response, err := c.api().Read(c.ctx, request)
		if err != nil {
			return
		}
		rows, request.Cursor, o.Snapshot = append(rows, response.Rows...), response.Cursor, response.Snapshot
	}
	addAPIRows(o, keys, rows)
	c.record(o, history.Succeeded)
}

// apiView reads one key after another, as the views of Python and TypeScript do.
func apiView(c *call) {
	o, request := c.begin(history.View), &apipb.ReadRequest{}
	ctx := metadata.AppendToOutgoingContext(c.ctx, "flotilla-view-calls", "0")
	for _, key := range some(c.keys) {
		request.Keys = [][]byte{[]byte(key)}
		response, err := c.api().Read(ctx, request)
		if err != nil {
			return
		}
		if addAPIRows(o, []string{key}, response.Rows); o.Snapshot == 0 {
			ctx, o.Snapshot = c.ctx, response.Snapshot
			request.Snapshot, request.ViewToken = response.Snapshot, response.GetViewToken()
		}
	}
	c.record(o, history.Succeeded)
}

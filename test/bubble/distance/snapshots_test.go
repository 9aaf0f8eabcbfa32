package distance

import (
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// A read after a write is quiet if a ping has brought a newer stamp since, which may happen at only
// one of the sizes. That explains the growth of the operations on written ranges.
var _ = register("snapshots",
	operation{
		name: "Go: Get behind a write", regions: 2, client: 1, manual: "Get of a key that is being written",
		aftermath: 2 * roundTrip,
		prepare: func(c *cluster, _ int) func() {
			key := c.existingKey()
			put := warmed(func() {
				if _, err := c.site.Client().Put(c.ctx, key, one); err != nil {
					c.t.Error(err)
				}
			})
			return func() {
				defer time.AfterFunc(roundTrip*4/10, put).Stop() // it reaches the leader just before the get
				c.wantOne(c.db.Get(c.ctx, key))
			}
		},
	},
	operation{
		name: "Go: GetAll, N ranges", n: 10, regions: 1, client: 1, manual: "`GetAll` of 100 ranges",
		prepare: onRanges(getAll),
	},
	operation{
		name: "Go: GetAll, N written ranges", n: 10, regions: 3, client: 3, growth: 2,
		manual: "`GetAll` of 100 ranges, written meanwhile", prepare: written(getAll),
	},
	operation{
		name: "Go: Scan, N written ranges", n: 10, regions: 6, client: 6, growth: 3,
		manual: "Scan of 100 ranges, written meanwhile",
		prepare: written(func(c *cluster, keys [][]byte) {
			c.equal("the scan", c.keysOf(c.db.ScanPrefix(c.ctx, prefixOf(keys))), keys)
		}),
	},
	operation{
		name: "Go: View, N written ranges", n: 10, regions: 2, client: 2,
		manual: "A view's first read, written meanwhile or not",
		prepare: written(func(c *cluster, keys [][]byte) {
			c.must(c.db.View(c.ctx, func(r client.Reader) error {
				_, err := r.GetAll(keys...)
				return err
			}))
		}),
	},
	operation{
		name: "API: scan, N written ranges", n: 10, regions: 6, client: 1, growth: 3,
		manual:  "Scan of 100 ranges through the API, written meanwhile",
		prepare: written(func(c *cluster, keys [][]byte) { c.apiPage(keys, 0) }),
	},
	operation{
		name: "API: first page, N ranges", n: 10, regions: 4, client: 1,
		manual:  "API: first page with a `limit`, on a connection whose last one needed a cursor",
		prepare: onRanges(func(c *cluster, keys [][]byte) { c.apiPage(keys, 1) }),
	},
	operation{
		name: "API: first page after a short read, N written ranges", n: 10, regions: 8, client: 1, growth: 4,
		manual: "API: any other first page that needs a cursor, written meanwhile",
		prepare: func(c *cluster, n int) func() {
			call := written(func(c *cluster, keys [][]byte) { c.apiPage(keys, 1) })(c, n)
			empty := []*apipb.Span{{Prefix: []byte("a")}}
			_, err := c.api.Read(c.ctx, &apipb.ReadRequest{Spans: empty, Limit: 1})
			c.must(err)
			c.wide(n)
			return call
		},
	},
)

func getAll(c *cluster, keys [][]byte) {
	results, err := c.db.GetAll(c.ctx, keys...)
	c.must(err)
	c.wantOne(results[len(keys)-1], nil)
}

// written is like onRanges, but another client writes all keys before the call.
func written(call func(c *cluster, keys [][]byte)) func(*cluster, int) func() {
	return func(c *cluster, n int) func() {
		prepared := onRanges(call)(c, n)
		c.wide(n)
		return prepared
	}
}

// prefixOf returns the prefix of the keys of cluster.wide.
func prefixOf(keys [][]byte) []byte { return keys[0][:len("wide0000/")] }

// apiPage reads the first page of the keys of cluster.wide.
func (c *cluster) apiPage(keys [][]byte, limit uint32) {
	spans := []*apipb.Span{{Prefix: prefixOf(keys)}}
	page, err := c.api.Read(c.ctx, &apipb.ReadRequest{Spans: spans, Limit: limit})
	c.must(err)
	c.equal("whether it has a cursor", page.GetCursor() != "", limit > 0)
}

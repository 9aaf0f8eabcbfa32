package distance

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// A scan's window is 1, 8, 64 and then 256 small ranges, so 100 take one round trip more than 10.
var _ = register("spans",
	goScan("Go: Scan, N ranges", "Scan of 100 ranges", 5, false),
	goScan("Go: Scan in reverse, N ranges", "", 5, true),
	operation{
		name: "Go: stale Scan, N ranges", n: 10, regions: 0, client: 4,
		prepare: func(c *cluster, n int) func() {
			prefix, keys := c.wide(n)
			const age = 3 * time.Second
			time.Sleep(age + time.Second)
			// c.db may have measured a node's distance during a preparation over short links.
			db := c.w.Clients.Open(c.site.IPs()...)
			scan := warmed(warmed(func() { // the first call learns the cluster time, which Stale needs
				rows := db.Scan(c.ctx, keys[0], client.PrefixEnd([]byte(prefix)), client.Stale(age))
				c.equal("the scan", c.keysOf(rows), keys)
			}))
			// A follower of an idle range refuses the read, which costs a round trip. Replicas at the
			// same distance take turns, so reads close a timestamp in only some ranges. Writes close one
			// in each, and the scan omits the empty range before the first key.
			c.wide(n)
			return scan
		},
	},
	operation{
		// Leaders stay where they were, so no redirect reveals the splits.
		name: "Go: Scan at a version, after N missed splits", n: 5, regions: 2, client: 6,
		prepare: func(c *cluster, n int) func() {
			prefix := c.prefix()
			at, err := c.db.Put(c.ctx, []byte(prefix+"z"), nil)
			c.must(err)
			c.nearby(func() {
				for i := range n {
					c.splitAt(fmt.Sprintf("%s%04d", prefix, i))
				}
				c.lead(2, prefix)
			})
			return func() {
				found := c.keysOf(c.db.ScanPrefix(c.ctx, []byte(prefix), client.AtVersion(at)))
				c.equal("the number of keys", len(found), 1)
			}
		},
	},
	goScan("Go: Scan with a limit, N ranges", "", 5, false, client.WithLimit(1000)),
	operation{
		name: "Go: Scan that stops after a row, N ranges", n: 10, regions: 2, client: 2,
		prepare: func(c *cluster, n int) func() {
			prefix, _ := c.wide(n)
			return warmed(func() {
				for _, err := range c.db.ScanPrefix(c.ctx, []byte(prefix)) {
					c.must(err)
					break
				}
			})
		},
	},
	operation{
		name: "Go: Scan in a transaction that writes, N ranges", n: 10, regions: 10, client: 8,
		prepare: func(c *cluster, n int) func() {
			prefix, keys := c.wide(n)
			return warmed(func() {
				c.must(c.db.Txn(c.ctx, func(tx *client.Tx) error {
					tx.Put(keys[0], []byte("1"))
					c.equal("the scan", c.keysOf(tx.Scan([]byte(prefix), client.PrefixEnd([]byte(prefix)))), keys)
					return nil
				}))
			})
		},
	},
	operation{
		name: "Go: Scan in a view, N ranges", n: 10, regions: 5, client: 5,
		prepare: func(c *cluster, n int) func() {
			prefix, keys := c.wide(n)
			return warmed(func() {
				c.must(c.db.View(c.ctx, func(r client.Reader) error {
					c.equal("the scan", c.keysOf(r.Scan([]byte(prefix), client.PrefixEnd([]byte(prefix)))), keys)
					return nil
				}))
			})
		},
	},
	apiScan("API: scan, N ranges", "Scan of 100 ranges through the API", false),
	apiScan("API: scan in reverse, N ranges", "", true),
	operation{
		// The spans are fetched in groups of 1, 8, 72 and then 256.
		name: "API: Read, N spans", n: 10, regions: 6, client: 1,
		prepare: func(c *cluster, n int) func() {
			_, keys := c.wide(n)
			request := &apipb.ReadRequest{Limit: 1000}
			for _, key := range keys {
				request.Spans = append(request.Spans, &apipb.Span{Prefix: key})
			}
			return warmed(func() {
				page, err := c.api.Read(c.ctx, request)
				c.must(err)
				var found [][]byte
				for _, row := range page.GetRows() {
					found = append(found, row.GetKey())
				}
				c.equal("the keys", found, keys)
			})
		},
	},
	operation{
		// A page of the API has 1 MiB.
		name: "API: scan, N rows of 10 kB", n: 50, regions: 6, client: 6, growth: 5,
		prepare: func(c *cluster, n int) func() {
			prefix := c.prefix()
			var puts []client.Op
			for i := range n {
				puts = append(puts, client.PutOp(fmt.Appendf(nil, "%s%04d", prefix, i), make([]byte, 10_000)))
			}
			for _, result := range c.site.Client().Batch(c.ctx, puts) {
				c.must(result.Err)
			}
			return warmed(func() {
				request, rows := &apipb.ReadRequest{Spans: []*apipb.Span{{Prefix: []byte(prefix)}}}, 0
				for more := true; more; more = request.Cursor != "" {
					page, err := c.api.Read(c.ctx, request)
					c.must(err)
					rows, request.Cursor = rows+len(page.GetRows()), page.GetCursor()
				}
				c.equal("the number of rows", rows, n)
			})
		},
	},
	scanCommand("scan"),
	scanCommand("scan", "--reverse"),
	scanCommand("count"),
	spanCommand("`flotilla kv export` of 100 ranges", 11, "export"),
	operation{
		name: "flotilla kv del, N ranges", n: 10, regions: 10, client: 9,
		manual: "`flotilla kv del` of 100 ranges",
		prepare: func(c *cluster, n int) func() {
			prefix, _ := c.wide(n)
			return func() {
				out := c.flotilla("", "kv", "del", "--prefix", prefix, "-o", "json")
				c.equal("the output", strings.Join(strings.Fields(out), ""), fmt.Sprintf(`{"deleted":%d}`, n))
			}
		},
	},
	operation{
		// Deletions take 8, or 9 if a page waits while the commit record of their batch is deleted.
		name: "Go: DeleteRange, N ranges", n: 10, regions: 9, client: 5,
		prepare: func(c *cluster, n int) func() {
			prefix, _ := c.wide(n)
			c.keysOf(c.db.ScanPrefix(c.ctx, []byte(prefix))) // fills the range cache
			return func() {
				deleted, err := c.db.DeleteRange(c.ctx, []byte(prefix), client.PrefixEnd([]byte(prefix)))
				c.must(err)
				c.equal("the number of keys", deleted, n)
			}
		},
	},
	operation{
		name: "API: DeleteRange, N ranges", n: 10, regions: 9, client: 1,
		prepare: func(c *cluster, n int) func() {
			prefix, _ := c.wide(n)
			span := &apipb.Span{Prefix: []byte(prefix)}
			_, err := c.api.Read(c.ctx, &apipb.ReadRequest{Spans: []*apipb.Span{span}})
			c.must(err)
			return func() {
				r, err := c.api.DeleteRange(c.ctx, &apipb.DeleteRangeRequest{Span: span})
				c.must(err)
				c.equal("the number of keys", r.GetDeleted(), n)
			}
		},
	},
	operation{
		name: "Go: first key after N empty ranges", n: 10, regions: 2, client: 2,
		prepare: func(c *cluster, n int) func() {
			prefix, keys := c.wide(n)
			_, err := c.db.DeleteRange(c.ctx, []byte(prefix), keys[n-1])
			c.must(err)
			return warmed(func() {
				found := c.keysOf(c.db.ScanPrefix(c.ctx, []byte(prefix), client.WithLimit(1)))
				c.equal("the scan", found, keys[n-1:])
			})
		},
	},
)

// warmed runs a call once, which fills the range caches, and returns it.
func warmed(call func()) func() {
	call()
	return call
}

func (c *cluster) keysOf(rows func(func(client.KeyValue, error) bool)) (keys [][]byte) {
	for row, err := range rows {
		c.must(err)
		keys = append(keys, row.Key)
	}
	return keys
}

func goScan(name, manual string, limit int, reverse bool, opts ...client.ScanOption) operation {
	if reverse {
		opts = append(opts, client.Reverse())
	}
	return operation{
		name: name, manual: manual, n: 10, regions: limit, client: limit,
		prepare: func(c *cluster, n int) func() {
			prefix, keys := c.wide(n)
			if reverse {
				slices.Reverse(keys)
			}
			return warmed(func() {
				c.equal("the scan", c.keysOf(c.db.ScanPrefix(c.ctx, []byte(prefix), opts...)), keys)
			})
		},
	}
}

func apiScan(name, manual string, reverse bool) operation {
	return operation{
		name: name, manual: manual, n: 10, regions: 5, client: 1,
		prepare: func(c *cluster, n int) func() {
			prefix, _ := c.wide(n)
			return warmed(func() {
				page, err := c.api.Read(c.ctx, &apipb.ReadRequest{
					Spans: []*apipb.Span{{Prefix: []byte(prefix)}}, Reverse: reverse,
				})
				c.must(err)
				c.equal("the number of rows", len(page.GetRows()), n)
			})
		},
	}
}

// spanCommand is a kv command that prints a line for each key, or their number.
func spanCommand(manual string, limit int, args ...string) operation {
	return operation{
		name: "flotilla kv " + strings.Join(args, " ") + ", N ranges", manual: manual,
		n: 10, regions: limit, client: limit,
		prepare: func(c *cluster, n int) func() {
			prefix, _ := c.wide(n)
			return func() {
				out := c.flotilla("", slices.Concat([]string{"kv"}, args, []string{"--prefix", prefix})...)
				if args[0] != "count" {
					out = fmt.Sprintln(strings.Count(out, prefix))
				}
				c.equal("the number of keys", out, fmt.Sprintln(n))
			}
		},
	}
}

// scanCommand is a spanCommand whose first round checks the whole span, and so needs all its ranges.
// A new client's first lookup returns 64, so 100 take a second lookup besides the further page.
func scanCommand(args ...string) operation {
	o := spanCommand("", 10, args...)
	o.regions, o.growth = 7, 2
	return o
}

package distance

import (
	"fmt"

	"github.com/flotilla-kv/flotilla/client"
)

// Listing directories takes the one round trip of listing as many keys of one range.
var _ = register("delimiter",
	listDirectories("Go: Scan, N keys", "", 1, 1, false),
	listDirectories("Go: Scan of N directories", "Listing 1,000 directories", 1, 5, true),
	listDirectories("Go: Scan of N directories in 10 ranges", "", 10, 2, true),
	listDirectories("Go: Scan of N directories in 10 ranges, with a limit, in reverse", "", 10, 2, true,
		client.WithLimit(2000), client.Reverse()),
	operation{
		name: "Go: Scan of a directory with N ranges", n: 3, regions: 1, client: 1,
		prepare: func(c *cluster, n int) func() {
			prefix, _ := c.wide(n)
			name := []byte(prefix[:len(prefix)-1])
			return warmed(func() {
				rows := c.db.ScanPrefix(c.ctx, name, client.WithDelimiter(name, []byte("/")))
				c.equal("the listing", c.keysOf(rows), [][]byte{[]byte(prefix)})
			})
		},
	},
)

func listDirectories(
	name, manual string, ranges, keysEach int, grouped bool, opts ...client.ScanOption,
) operation {
	return operation{
		name: name, manual: manual, n: 100, regions: 1, client: 1,
		prepare: func(c *cluster, n int) func() {
			prefix := c.prefix()
			var puts []client.Op
			for i := range n * keysEach {
				puts = append(puts, client.PutOp(fmt.Appendf(nil, "%s%04d/%d", prefix, i/keysEach, i), nil))
			}
			c.nearby(func() {
				for i := 1; i < ranges; i++ {
					c.splitAt(fmt.Sprintf("%s%04d/%d", prefix, i*n/ranges, i*n/ranges*keysEach+1))
				}
				for _, result := range c.site.Client().Batch(c.ctx, puts) {
					c.must(result.Err)
				}
				c.lead(2, prefix)
			})
			opts := opts
			if grouped {
				opts = append(opts, client.WithDelimiter([]byte(prefix), []byte("/")))
			}
			return warmed(warmed(func() { // the first call learns of the splits
				c.equal("the number of rows", len(c.keysOf(c.db.ScanPrefix(c.ctx, []byte(prefix), opts...))), n)
			}))
		},
	}
}

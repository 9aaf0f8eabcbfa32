package distance

import (
	"fmt"
	"strings"
)

// A range admits 2 MiB of small writes and 4 MiB of large ones per round of consensus, and the
// client's windows start smaller. These counts therefore grow with the bytes.
var _ = register("import",
	operation{
		name: "flotilla kv import, N rows of 1 kB", n: 2000, regions: 36, client: 24, growth: 20,
		manual:  "`flotilla kv import`: 20 MB",
		prepare: func(c *cluster, n int) func() { return c.importRows(n, 1000) },
	},
	operation{
		name: "flotilla kv import, 20 MB in rows of 100 kB", regions: 16, client: 14,
		prepare: func(c *cluster, _ int) func() { return c.importRows(200, 100_000) },
	},
	operation{
		name: "flotilla kv import --bulk, 20 MB", regions: 38, client: 30,
		manual:  "`flotilla kv import --bulk`: 20 MB",
		prepare: func(c *cluster, _ int) func() { return c.importRows(2000, 10_000, "--bulk") },
	},
)

func (c *cluster) importRows(n, size int, flags ...string) func() {
	var input strings.Builder
	prefix, value := c.prefix(), strings.Repeat("v", size)
	for i := range n {
		fmt.Fprintf(&input, "%s%06d\t%s\n", prefix, i, value)
	}
	return func() { c.importTSV(input.String(), n, flags) }
}

func (c *cluster) importRanges(n int, flags ...string) func() {
	var input strings.Builder
	_, keys := c.wide(n)
	for _, key := range keys {
		fmt.Fprintf(&input, "%s\t2\n", key)
	}
	return func() { c.importTSV(input.String(), n, flags) }
}

func (c *cluster) importTSV(input string, records int, flags []string) {
	c.t.Helper()
	out := c.flotilla(input, append([]string{"kv", "import", "--format", "tsv", "-o", "json"}, flags...)...)
	c.equal("the count", c.field(out, "records"), records)
}

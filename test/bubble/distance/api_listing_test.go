package distance

import "github.com/flotilla-kv/flotilla/proto/apipb"

var _ = register("spans",
	operation{
		name: "API: Read with a delimiter, N spans", n: 10, regions: 6, client: 1,
		prepare: func(c *cluster, n int) func() {
			_, keys := c.wide(n)
			request := &apipb.ReadRequest{Limit: 1000, Delimiter: []byte("|")}
			for _, key := range keys {
				request.Spans = append(request.Spans, &apipb.Span{Prefix: key})
			}
			return warmed(func() {
				page, err := c.api.Read(c.ctx, request)
				c.must(err)
				c.equal("the number of rows", len(page.GetRows()), n)
			})
		},
	},
)

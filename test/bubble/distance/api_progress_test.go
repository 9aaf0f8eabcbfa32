package distance

import (
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

var _ = register("watches",
	operation{
		name: "API: Progress of N ranges, up to a version", n: 5, regions: 1, client: 1,
		prepare: func(c *cluster, n int) func() { return c.apiProgress(n, false) },
	},
	operation{
		name: "API: Progress of N ranges, up to the present", n: 5, regions: 2, client: 1,
		prepare: func(c *cluster, n int) func() { return c.apiProgress(n, true) },
	},
)

// apiProgress returns a call that confirms an idle span after a write elsewhere.
func (c *cluster) apiProgress(ranges int, present bool) func() {
	watches := apipb.NewWatchKVClient(c.w.Clients.GRPC(c.site.IPs()[0] + bubble.APIPort))
	prefix, _ := c.wide(ranges)
	c.watch(prefix)
	request := &apipb.ProgressRequest{Span: &apipb.Span{Prefix: []byte(prefix)}}
	read, err := c.api.Read(c.ctx, &apipb.ReadRequest{Spans: []*apipb.Span{request.Span}})
	c.must(err)
	request.After = read.GetSnapshot()
	call := func() {
		got, err := watches.Progress(c.ctx, request)
		c.must(err)
		c.equal("the last change", got.GetLastChange(), uint64(0))
		c.equal("whether it has reached the version", got.GetVersion() >= request.Until, true)
		request.After = got.GetVersion()
	}
	call() // opens the connections
	written, err := c.site.Client().Put(c.ctx, []byte(c.prefix()), nil)
	if c.must(err); !present {
		request.Until = uint64(written)
	}
	return call
}

package distance

import (
	"context"
	"fmt"
	"iter"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
)

var _ = register("watches",
	operation{
		name: "Go: open N watches at once", n: 20, regions: 2, client: 2,
		prepare: func(c *cluster, n int) func() {
			prefix := c.prefix()
			c.watch(prefix)
			return func() {
				c.together(n, func(i int) error {
					for _, err := range c.db.WatchKey(c.ctx, fmt.Appendf(nil, "%s%d", prefix, i)) {
						return err
					}
					return nil
				})
			}
		},
	},
	operation{
		name: "API: open N watches at once", n: 8, regions: 2, client: 1,
		prepare: func(c *cluster, n int) func() {
			prefix := c.prefix()
			c.must(c.openAPIWatch(prefix))
			return func() {
				c.together(n, func(i int) error { return c.openAPIWatch(fmt.Sprint(prefix, i)) })
			}
		},
	},
	operation{
		name: "Go: Watch, N changes", n: 100, regions: 3, client: 2,
		prepare: func(c *cluster, n int) func() {
			prefix := c.prefix()
			next := c.watch(prefix)
			return func() {
				c.putMany(prefix, n, 10)
				c.receive(next, n)
			}
		},
	},
	operation{
		name: "Go: Watch, N KB of history", n: 400, regions: 2, client: 2,
		prepare: func(c *cluster, n int) func() {
			prefix, after := c.history(n)
			return func() {
				next, stop := iter.Pull2(c.db.WatchPrefix(c.ctx, []byte(prefix), client.AfterVersion(after)))
				defer stop()
				c.receive(next, n)
			}
		},
	},
	operation{
		// The watch's window doubles from 128 KiB, and so does that of the caller's gRPC connection.
		name: "API: Watch, N KB of history", n: 400, regions: 8, client: 8, growth: 5,
		prepare: func(c *cluster, n int) func() {
			prefix, after := c.history(n)
			return func() {
				ctx, cancel := context.WithCancel(c.ctx)
				defer cancel()
				stream, err := c.api.Watch(ctx,
					&apipb.WatchRequest{Span: &apipb.Span{Prefix: []byte(prefix)}, After: uint64(after)})
				c.must(err)
				for left := n; left > 0; {
					m, err := stream.Recv()
					c.must(err)
					left -= len(m.Events)
				}
			}
		},
	},
	operation{
		name: "Go: open a watch of N ranges", n: 5, regions: 2, client: 2,
		prepare: func(c *cluster, n int) func() {
			prefix, _ := c.wide(n)
			c.watch(prefix)
			return func() { c.watch(prefix) }
		},
	},
	operation{
		name: "API: open a watch of N ranges", n: 5, regions: 2, client: 1,
		manual: "Open a watch of 50 ranges",
		prepare: func(c *cluster, n int) func() {
			prefix, _ := c.wide(n)
			c.must(c.openAPIWatch(prefix))
			return func() { c.must(c.openAPIWatch(prefix)) }
		},
	},
)

// watch opens a watch that lasts until the end of the test.
func (c *cluster) watch(prefix string) (next func() (client.Batch, error, bool)) {
	next, stop := iter.Pull2(c.db.WatchPrefix(c.ctx, []byte(prefix)))
	c.t.Cleanup(stop)
	_, err, _ := next()
	c.must(err)
	return next
}

func (c *cluster) receive(next func() (client.Batch, error, bool), changes int) {
	for changes > 0 {
		b, err, _ := next()
		c.must(err)
		changes -= len(b.Events)
	}
}

// openAPIWatch opens a watch, and closes it.
func (c *cluster) openAPIWatch(prefix string) error {
	ctx, cancel := context.WithCancel(c.ctx)
	defer cancel()
	stream, err := c.api.Watch(ctx, &apipb.WatchRequest{Span: &apipb.Span{Prefix: []byte(prefix)}})
	if err == nil {
		_, err = stream.Recv()
	}
	return err
}

func (c *cluster) putMany(prefix string, n, size int) {
	puts := make([]client.Op, n)
	for i := range puts {
		puts[i] = client.PutOp(fmt.Appendf(nil, "%s%d", prefix, i), make([]byte, size))
	}
	for _, result := range c.db.Batch(c.ctx, puts) {
		c.must(result.Err)
	}
}

// history returns a prefix with n changes of 1 KB after a version. Each has a version of its own,
// because a watch receives the changes of one version together.
func (c *cluster) history(n int) (prefix string, after client.Version) {
	prefix = c.prefix()
	after, err := c.db.Put(c.ctx, []byte(prefix), nil)
	c.must(err)
	c.nearby(func() {
		for i := 0; i < n; i += 20 {
			c.putMany(prefix, 20, 1000)
		}
	})
	return prefix, after
}

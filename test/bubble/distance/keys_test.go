package distance

import (
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

var one, two = []byte("1"), []byte("2")

var _ = register("keys",
	operation{
		name: "Go: Get", regions: 1, client: 1, manual: "Get",
		prepare: onKey(func(c *cluster, key []byte) { c.wantOne(c.db.Get(c.ctx, key)) }),
	},
	operation{
		name: "Go: Get, stale", regions: 0, client: 1, manual: "Get with bounded staleness",
		prepare: func(c *cluster, _ int) func() {
			key := c.existingKey()
			get := func() { c.wantOne(c.db.Get(c.ctx, key, client.Stale(5*time.Second))) }
			for range 12 { // until the write is older than the bound
				time.Sleep(500 * time.Millisecond)
				_, _ = c.db.Get(c.ctx, key, client.Stale(5*time.Second))
			}
			return get
		},
	},
	write("Put", "Put, delete, add or compare-and-swap", func(c *cluster, key []byte) (client.Version, error) {
		return c.db.Put(c.ctx, key, two)
	}),
	write("PutWith", "", func(c *cluster, key []byte) (client.Version, error) {
		return c.db.PutWith(c.ctx, key, two, client.TTL(time.Hour))
	}),
	write("Delete", "", func(c *cluster, key []byte) (client.Version, error) { return c.db.Delete(c.ctx, key) }),
	write("CompareAndSwap", "", func(c *cluster, key []byte) (client.Version, error) {
		return c.db.CompareAndSwap(c.ctx, key, one, two)
	}),
	operation{
		name: "Go: SetTTL", regions: 3, client: 2, // a read, and a conditional write
		prepare: onKey(func(c *cluster, key []byte) {
			_, err := c.db.SetTTL(c.ctx, key, client.TTL(time.Hour))
			c.must(err)
		}),
	},
	write("Add", "", func(c *cluster, key []byte) (int64, error) { return c.db.Add(c.ctx, key, 1) }),
	operation{
		// The client has connected before the splits, and must learn of them from its redirects.
		name: "Go: Batch, N ranges", n: 10, regions: 2, client: 1,
		prepare: onRanges(func(c *cluster, keys [][]byte) {
			for _, result := range c.db.Batch(c.ctx, puts(keys)) {
				c.must(result.Err)
			}
		}),
	},
	operation{
		name: "Go: Open and Batch, N ranges", n: 10, regions: 5, client: 6,
		prepare: func(c *cluster, n int) func() {
			_, keys := c.wide(n)
			return func() {
				for _, result := range c.w.Clients.Open(c.site.IPs()...).Batch(c.ctx, puts(keys)) {
					c.must(result.Err)
				}
			}
		},
	},
	operation{
		name: "flotilla kv get", regions: 2, client: 4, manual: "`flotilla kv get`",
		prepare: onKey(func(c *cluster, key []byte) {
			c.equal("the output", c.flotilla("", "kv", "get", string(key)), "1\n")
		}),
	},
	keyCommand("put", "2"), keyCommand("del"), keyCommand("add", "1"), keyCommand("expire", "1h"),
	keyCommand("cas", "2", "--if-value", "1"),
)

// write is a write of one key: a round trip to the leader, and one from there to a majority.
func write[T comparable](name, manual string, call func(*cluster, []byte) (T, error)) operation {
	return operation{
		name: "Go: " + name, regions: 2, client: 1, manual: manual,
		prepare: onKey(func(c *cluster, key []byte) {
			var zero T
			result, err := call(c, key)
			c.must(err)
			c.equal("whether it has a result", result != zero, true)
		}),
	}
}

func keyCommand(verb string, args ...string) operation {
	return operation{
		name: "flotilla kv " + verb, regions: 4, client: 5,
		prepare: onKey(func(c *cluster, key []byte) {
			c.flotilla("", append([]string{"kv", verb, string(key)}, args...)...)
		}),
	}
}

// existingKey returns a new key with the value "1".
func (c *cluster) existingKey() []byte {
	key := []byte(c.prefix() + "k")
	_, err := c.db.Put(c.ctx, key, one)
	c.must(err)
	return key
}

func (c *cluster) wantOne(got client.Result, err error) {
	c.t.Helper()
	c.must(err)
	c.equal("the value", string(got.Value), "1")
}

// onKey prepares a call on a new key with the value "1".
func onKey(call func(c *cluster, key []byte)) func(*cluster, int) func() {
	return func(c *cluster, _ int) func() {
		key := c.existingKey()
		return func() { call(c, key) }
	}
}

// onRanges prepares a call on one key in each of n ranges. The first call finds that the
// range caches are stale, and the second fills them.
func onRanges(call func(c *cluster, keys [][]byte)) func(*cluster, int) func() {
	return func(c *cluster, n int) func() {
		_, keys := c.wide(n)
		call(c, keys)
		call(c, keys)
		return func() { call(c, keys) }
	}
}

func puts(keys [][]byte) (all []client.Op) {
	for _, key := range keys {
		all = append(all, client.PutOp(key, one))
	}
	return all
}

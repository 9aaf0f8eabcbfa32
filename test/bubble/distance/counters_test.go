package distance

import (
	"crypto/rand"
	"fmt"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// If additions took turns, these counts would grow with the number of transactions. Each includes
// a read of the sums, which waits for the last locks.
var _ = register("counters",
	operation{
		name: "Go: N transactions at once add to two ranges", n: 4, regions: 5, client: 3,
		prepare: onCounters(func(c *cluster, _ int, keys [][]byte) error {
			return c.addToBoth(keys, func(*client.Tx) {})
		}),
	},
	operation{
		name: "Go: the same, and they read a third", n: 4, regions: 10, client: 7,
		prepare: onCounters(func(c *cluster, _ int, keys [][]byte) error {
			return c.addToBoth(keys, func(tx *client.Tx) { _, _ = tx.GetAll(keys[2], []byte("other")) })
		}),
	},
	operation{
		// The order of arrival decides how many drains there are.
		name: "Go: the same, beside batches, additions and gets", n: 4, regions: 14, client: 9, growth: 6,
		prepare: onCounters(func(c *cluster, i int, keys [][]byte) error {
			var g errgroup.Group
			g.Go(func() error { return c.addToBoth(keys, func(*client.Tx) {}) })
			g.Go(func() error { _, err := c.db.Add(c.ctx, keys[0], 0); return err })
			g.Go(func() error { _, err := c.db.Get(c.ctx, keys[1]); return err })
			g.Go(func() error {
				return c.db.Txn(c.ctx, func(tx *client.Tx) error {
					tx.Add(keys[0], 0)
					tx.Delete(fmt.Appendf(slices.Clone(keys[0]), "/%d", i))
					return nil
				})
			})
			return g.Wait()
		}),
	},
	operation{
		name: "API: N commits at once add to two ranges", n: 4, regions: 5, client: 3,
		prepare: func(c *cluster, n int) func() {
			var issued uint64
			call := onCounters(func(c *cluster, _ int, keys [][]byte) error {
				return c.apiAdd(issued, keys[:2])
			})(c, n)
			issued = c.apiRead([][]byte{c.existingKey()})
			return call
		},
	},
)

// onCounters prepares n concurrent calls, each of which must add 1 to the first two of three keys.
func onCounters(call func(c *cluster, i int, keys [][]byte) error) func(*cluster, int) func() {
	return func(c *cluster, n int) func() {
		_, keys := c.wide(3)
		c.wantAll(keys)(c.db.GetAll(c.ctx, keys...)) // both clients look up the ranges
		c.apiRead(keys)
		return func() {
			var g errgroup.Group
			for i := range n {
				g.Go(func() error { return call(c, i, keys) })
			}
			c.must(g.Wait())
			var sums []client.Result
			c.must(c.db.View(c.ctx, func(r client.Reader) (err error) {
				sums, err = r.GetAll(keys[:2]...)
				return err
			}))
			c.equal("the sums", []string{string(sums[0].Value), string(sums[1].Value)}, []int{1 + n, 1 + n})
		}
	}
}

func (c *cluster) addToBoth(keys [][]byte, also func(*client.Tx)) error {
	return c.db.Txn(c.ctx, func(tx *client.Tx) error {
		also(tx)
		tx.Add(keys[0], 1)
		tx.Add(keys[1], 1)
		return nil
	})
}

func (c *cluster) apiAdd(issued uint64, keys [][]byte) error {
	commit := &apipb.CommitRequest{RequestId: rand.Text(), Issued: issued, SingleUseId: true}
	for _, key := range keys {
		commit.Writes = append(commit.Writes, &apipb.Write{Key: key, Operation: &apipb.Write_Add{Add: 1}})
	}
	_, err := c.api.Commit(c.ctx, commit)
	return err
}

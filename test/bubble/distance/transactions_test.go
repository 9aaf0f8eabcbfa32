package distance

import (
	"crypto/rand"
	"fmt"
	"io"
	"strings"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
)

var _ = register("transactions",
	operation{
		name: "Go: Txn, read and write a key", regions: 3, client: 2,
		manual:  "Transaction that reads and writes one range",
		prepare: onKey(func(c *cluster, key []byte) { c.rewrite([][]byte{key}) }),
	},
	operation{
		// With more than 64 lock requests, a commit takes a second round of consensus.
		name: "Go: Txn, read and write N ranges", n: 10, regions: 5, client: 3, growth: 2,
		manual:  "Transaction that reads and writes 100 ranges",
		prepare: onRanges((*cluster).rewrite),
	},
	operation{
		name: "Go: Txn, read and write N keys", n: 100, regions: 4, client: 3,
		prepare: onKeys((*cluster).rewrite),
	},
	operation{
		name: "Go: Txn, read N ranges and write another", n: 10, regions: 6, client: 4,
		prepare: onRanges(func(c *cluster, keys [][]byte) {
			var read []client.Result
			err := c.db.Txn(c.ctx, func(tx *client.Tx) (err error) {
				read, err = tx.GetAll(keys...)
				tx.Put([]byte("other"), one)
				return err
			})
			c.wantAll(keys)(read, err)
		}),
	},
	operation{
		// It grows for the same reason.
		name: "Go: Txn, add to N ranges", n: 10, regions: 4, client: 2, growth: 2,
		prepare: onRanges(func(c *cluster, keys [][]byte) {
			c.must(c.db.Txn(c.ctx, func(tx *client.Tx) error {
				for _, key := range keys {
					tx.Add(key, 0)
				}
				return nil
			}))
		}),
	},
	operation{
		name: "Go: Begin, Sequence and Commit", regions: 2, client: 1,
		prepare: onKey(func(c *cluster, key []byte) {
			tx := c.db.Begin(c.ctx)
			last, err := tx.Sequence(key, 1)
			c.must(err)
			c.must(tx.Commit())
			c.equal("the number", last, 2)
		}),
	},
	operation{
		name: "Go: View, N ranges", n: 10, regions: 2, client: 2,
		prepare: onRanges(func(c *cluster, keys [][]byte) {
			c.must(c.db.View(c.ctx, func(r client.Reader) error {
				c.wantAll(keys)(r.GetAll(keys...))
				return nil
			}))
		}),
	},
	operation{
		name: "Go: Atomic, N keys", n: 10, regions: 2, client: 1,
		prepare: onKeys(func(c *cluster, keys [][]byte) {
			_, err := c.db.Atomic(c.ctx, puts(keys))
			c.must(err)
		}),
	},
	operation{
		// It grows as a transaction does.
		name: "Go: If, N ranges", n: 10, regions: 5, client: 3, growth: 2,
		prepare: onRanges(func(c *cluster, keys [][]byte) {
			var all []client.Comparison
			var gets []client.Op
			for _, key := range keys {
				all = append(all, client.Compare(key, client.IfValue(one)))
				gets = append(gets, client.GetOp(key))
			}
			chosen, err := c.db.If(all...).Then(append(gets, puts(keys)...)...).Run(c.ctx)
			c.must(err)
			c.equal("the number of results", len(chosen.Results), 2*len(keys))
		}),
	},
	operation{
		name: "API: Read", regions: 1, client: 1,
		prepare: onKey(func(c *cluster, key []byte) { c.apiRead([][]byte{key}) }),
	},
	operation{
		// The groups of keys that the node fetches grow from 16 to 1,024.
		name: "API: Read, N ranges", n: 10, regions: 5, client: 1, growth: 2,
		prepare: onRanges(func(c *cluster, keys [][]byte) { c.apiRead(keys) }),
	},
	operation{
		name: "API: Read, N keys", n: 200, regions: 9, client: 3, growth: 4,
		prepare: onKeys(func(c *cluster, keys [][]byte) { c.apiRead(keys) }),
	},
	operation{
		name: "API: Read and Commit", regions: 3, client: 2,
		prepare: func(c *cluster, _ int) func() {
			keys := [][]byte{c.existingKey()}
			c.apiRewrite(keys)
			return func() { c.apiRewrite(keys) }
		},
	},
	operation{
		name: "API: Read and Commit, N ranges", n: 10, regions: 8, client: 2, growth: 4,
		prepare: onRanges((*cluster).apiRewrite),
	},
	operation{
		name: "API: Batch, N ranges", n: 10, regions: 1, client: 1,
		prepare: onRanges((*cluster).apiBatch),
	},
	operation{
		name: "flotilla txn, N ranges", n: 10, regions: 10, client: 10,
		prepare: onRanges(func(c *cluster, keys [][]byte) { c.script(keys, "put %s 1\n") }),
	},
	operation{
		name: "flotilla txn, read N keys", n: 10, regions: 5, client: 7,
		prepare: onKeys(func(c *cluster, keys [][]byte) { c.script(keys, "get %s\n") }),
	},
	operation{
		name: "flotilla kv del, N keys", n: 10, regions: 6, client: 7,
		prepare: onKeys(func(c *cluster, keys [][]byte) {
			args := []string{"kv", "del"}
			for _, key := range keys {
				args = append(args, string(key))
			}
			c.flotilla("", args...)
		}),
	},
)

// onKeys prepares a call on n new keys of one range, with the value "1".
func onKeys(call func(c *cluster, keys [][]byte)) func(*cluster, int) func() {
	return func(c *cluster, n int) func() {
		prefix, keys := c.prefix(), make([][]byte, n)
		for i := range keys {
			keys[i] = fmt.Appendf(nil, "%s%05d", prefix, i)
		}
		for _, result := range c.db.Batch(c.ctx, puts(keys)) {
			c.must(result.Err)
		}
		return func() { call(c, keys) }
	}
}

func (c *cluster) wantAll(keys [][]byte) func([]client.Result, error) {
	return func(results []client.Result, err error) {
		c.equal("the number of results", len(results), len(keys))
		for _, result := range results {
			c.wantOne(result, err)
		}
	}
}

func (c *cluster) rewrite(keys [][]byte) {
	var read []client.Result
	err := c.db.Txn(c.ctx, func(tx *client.Tx) (err error) {
		read, err = tx.GetAll(keys...)
		for _, key := range keys {
			tx.Put(key, one)
		}
		return err
	})
	c.wantAll(keys)(read, err)
}

// script runs flotilla txn with one line for each key.
func (c *cluster) script(keys [][]byte, format string) {
	var lines strings.Builder
	for _, key := range keys {
		fmt.Fprintf(&lines, format, key)
	}
	c.flotilla(lines.String(), "txn")
}

func (c *cluster) apiRead(keys [][]byte) (snapshot uint64) {
	read, err := c.api.Read(c.ctx, &apipb.ReadRequest{Keys: keys})
	c.must(err)
	c.equal("the number of rows", len(read.GetRows()), len(keys))
	return read.GetSnapshot()
}

func (c *cluster) apiRewrite(keys [][]byte) {
	snapshot := c.apiRead(keys)
	commit := &apipb.CommitRequest{
		RequestId: rand.Text(), Issued: snapshot, Snapshot: snapshot, ReadKeys: keys,
	}
	for _, key := range keys {
		commit.Writes = append(commit.Writes, &apipb.Write{Key: key, Operation: &apipb.Write_Put{Put: one}})
	}
	_, err := c.api.Commit(c.ctx, commit)
	c.must(err)
}

func (c *cluster) apiBatch(keys [][]byte) {
	batch := &apipb.BatchRequest{}
	for _, key := range keys {
		read := &apipb.BatchCall_Read{Read: &apipb.ReadRequest{Keys: [][]byte{key}}}
		batch.Calls = append(batch.Calls, &apipb.BatchCall{Request: read})
	}
	stream, err := c.batches.Batch(c.ctx, batch)
	c.must(err)
	for rows := 0; ; {
		response, err := stream.Recv()
		if err == io.EOF {
			c.equal("the number of rows", rows, len(keys))
			return
		}
		c.must(err)
		for _, result := range response.GetResults() {
			rows += len(result.GetRead().GetRows())
		}
	}
}

package interleave

import (
	"errors"
	"iter"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/test/history"
)

func clientReaders() []action {
	return []action{
		{"get", get}, {"stale get", staleGet}, {"batch get", batchGet}, {"failing cas", failingCAS},
		{"scan", scan}, {"reverse scan", scan}, {"key scan", scan}, {"stale scan", scan},
		{"get all", getAll}, {"read-only txn", readOnlyTxn},
		{"view", view}, {"uncommitted txn", uncommittedTxn},
	}
}

// addRead adds a get's result to an operation, and returns its error unless the key was absent.
func addRead(o *history.Op, key string, r client.Result, err error) error {
	if err != nil && !errors.Is(err, client.ErrNotFound) {
		return err
	}
	o.Reads = append(o.Reads, history.Row{
		Key: key, Value: string(r.Value), Version: uint64(r.Version), Absent: r.Version == 0,
	})
	return nil
}

// addScan adds the rows of a scan over keys, and the absence of the keys that it has passed.
func addScan(o *history.Op, keys []string, rows iter.Seq2[client.KeyValue, error], limit int) error {
	n, first := 0, keys[0]
	for r, err := range rows {
		if err != nil {
			return err
		}
		i := slices.Index(keys, string(r.Key))
		if i < 0 { // the checker reports a value that nobody has written
			o.Reads = append(o.Reads, history.Row{Key: first, Value: "the misplaced key " + string(r.Key)})
			return nil
		}
		addAbsent(o, keys[:i])
		_ = addRead(o, keys[i], client.Result{Value: r.Value, Version: r.Version}, nil)
		keys, n = keys[i+1:], n+1
	}
	if limit == 0 || n < limit {
		addAbsent(o, keys)
	}
	return nil
}

func addAbsent(o *history.Op, keys []string) {
	for _, key := range keys {
		o.Reads = append(o.Reads, history.Row{Key: key, Absent: true})
	}
}

func get(c *call) {
	key := c.key
	if chance(0.15) {
		key = pick(c.keys)
	}
	c.exists(c.client, key)
}

// exists records a get.
func (c *call) exists(from *client.Client, key string) bool {
	o := c.native.Begin("get", history.Strict)
	r, err := from.Get(c.ctx, []byte(key))
	c.finish(o, addRead(o, key, r, err))
	return err == nil
}

func slightlyStale() client.ReadOption {
	return client.Stale(between(time.Microsecond, 20*time.Millisecond))
}

func staleGet(c *call) {
	o, option := c.begin(history.Stale), slightlyStale()
	if v := c.newestSeen(pick(c.keys)).Version; v != 0 && chance(0.3) {
		o.Snapshot, option = v, client.AtVersion(client.Version(v))
	}
	r, err := c.client.Get(c.ctx, []byte(c.key), option)
	c.finish(o, addRead(o, c.key, r, err))
}

func batchGet(c *call) {
	o, keys, gets := c.begin(history.PerKey), some(c.keys), []client.Op{}
	for _, key := range keys {
		gets = append(gets, client.GetOp([]byte(key)))
	}
	for i, r := range c.client.Batch(c.ctx, gets) {
		_ = addRead(o, keys[i], client.Result{Value: r.Value, Version: r.Version}, r.Err)
	}
	c.finish(o, nil)
}

// someSpan returns a copy of the burst's keys, and sometimes of all keys.
func (c *call) someSpan() []string {
	if chance(0.2) {
		return slices.Clone(nativeKeys)
	}
	return slices.Clone(c.keys)
}

func scan(c *call) {
	o, keys, limit := c.begin(history.Strict), c.someSpan(), 0
	start, end := spanOf(keys)
	var snapshot client.Version
	var options []client.ScanOption
	if chance(0.7) {
		options = append(options, client.ReportSnapshot(&snapshot), client.HoldOnlySpan())
	}
	if chance(0.2) {
		limit = 1 + rand.IntN(3)
		options = append(options, client.WithLimit(limit))
	}
	switch c.kind {
	case "reverse scan":
		slices.Reverse(keys)
		options = append(options, client.Reverse())
	case "key scan":
		options = append(options, client.KeysOnly())
	case "stale scan":
		o.Order, options = history.Stale, append(options, slightlyStale())
	}
	err := addScan(o, keys, c.client.Scan(c.ctx, start, end, options...), limit)
	o.Snapshot = uint64(snapshot)
	c.finish(o, err)
}

// reader is a transaction or a view.
type reader interface {
	Get([]byte) (client.Result, error)
	GetAll(...[]byte) ([]client.Result, error)
	Scan(start, end []byte, opts ...client.ScanOption) iter.Seq2[client.KeyValue, error]
}

// someReads returns a function that makes the same reads in each attempt.
func (c *call) someReads() func(*history.Op, reader) error {
	keys, how := some(c.keys), rand.IntN(3)
	return func(o *history.Op, from reader) error {
		switch o.Reads = nil; how {
		case 0:
			start, end := spanOf(c.keys)
			return addScan(o, c.keys, from.Scan(start, end), 0)
		case 1:
			results, err := from.GetAll(asBytes(keys)...)
			for i, r := range results {
				_ = addRead(o, keys[i], r, nil)
			}
			return err
		}
		for _, key := range keys {
			if r, err := from.Get([]byte(key)); addRead(o, key, r, err) != nil {
				return err
			}
		}
		return nil
	}
}

func readOnlyTxn(c *call) {
	o, reads := c.begin(history.Strict), c.someReads()
	var last *client.Tx
	err := c.client.Txn(c.ctx, func(tx *client.Tx) error { last = tx; return reads(o, tx) })
	if err == nil {
		o.Snapshot = uint64(last.Version())
	}
	c.finish(o, err)
}

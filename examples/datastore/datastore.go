// Package datastore implements the interfaces of github.com/ipfs/go-datastore on Flotilla, with
// batches and serializable transactions.
package datastore

import (
	"context"
	"errors"
	"iter"
	"maps"
	"slices"
	"strings"

	ds "github.com/ipfs/go-datastore"
	"github.com/ipfs/go-datastore/query"

	"github.com/flotilla-kv/flotilla/client"
)

// Datastore stores its keys below a prefix of a cluster's keys.
type Datastore struct {
	reader
	c *client.Client
}

var (
	_ ds.Batching     = (*Datastore)(nil)
	_ ds.TxnDatastore = (*Datastore)(nil)
)

// New returns a datastore that keeps the key /a/b as prefix + "/a/b". The caller closes c.
func New(c *client.Client, prefix string) *Datastore {
	get := func(ctx context.Context, key []byte) (client.Result, error) { return c.Get(ctx, key) }
	return &Datastore{reader{prefix, get, c.Scan}, c}
}

// Put implements ds.Write.
func (d *Datastore) Put(ctx context.Context, key ds.Key, value []byte) error {
	_, err := d.c.Put(ctx, d.key(key), value)
	return err
}

// Delete implements ds.Write.
func (d *Datastore) Delete(ctx context.Context, key ds.Key) error {
	_, err := d.c.Delete(ctx, d.key(key))
	return err
}

// Sync has nothing to do, because a write is durable when it returns.
func (d *Datastore) Sync(context.Context, ds.Key) error { return nil }

// Close leaves the client open.
func (d *Datastore) Close() error { return nil }

// Batch implements ds.Batching. The writes are sent together, but are not atomic.
func (d *Datastore) Batch(context.Context) (ds.Batch, error) {
	return &batch{d, map[ds.Key]client.Op{}}, nil
}

// batch keeps only the last write to each key.
type batch struct {
	d   *Datastore
	ops map[ds.Key]client.Op
}

func (b *batch) Put(_ context.Context, key ds.Key, value []byte) error {
	b.ops[key] = client.PutOp(b.d.key(key), slices.Clone(value))
	return nil
}

func (b *batch) Delete(_ context.Context, key ds.Key) error {
	b.ops[key] = client.DeleteOp(b.d.key(key))
	return nil
}

func (b *batch) Commit(ctx context.Context) error {
	for _, r := range b.d.c.Batch(ctx, slices.Collect(maps.Values(b.ops))) {
		if r.Err != nil {
			return r.Err
		}
	}
	clear(b.ops)
	return nil
}

// reader implements ds.Read, for a datastore and for a transaction.
type reader struct {
	prefix string
	get    func(ctx context.Context, key []byte) (client.Result, error)
	scan   func(ctx context.Context, start, end []byte, opts ...client.ScanOption) rows
}

type rows = iter.Seq2[client.KeyValue, error]

func (r reader) key(k ds.Key) []byte { return []byte(r.prefix + k.String()) }

// Get implements ds.Read.
func (r reader) Get(ctx context.Context, key ds.Key) ([]byte, error) {
	result, err := r.get(ctx, r.key(key))
	if errors.Is(err, client.ErrNotFound) {
		return nil, ds.ErrNotFound
	}
	return result.Value, err
}

// Has implements ds.Read.
func (r reader) Has(ctx context.Context, key ds.Key) (bool, error) {
	return ds.GetBackedHas(ctx, r, key)
}

// GetSize implements ds.Read.
func (r reader) GetSize(ctx context.Context, key ds.Key) (int, error) {
	return ds.GetBackedSize(ctx, r, key)
}

// Query implements ds.Read. The scan applies the prefix and an order by key, and go-datastore the
// rest.
func (r reader) Query(ctx context.Context, q query.Query) (query.Results, error) {
	start := []byte(r.prefix + strings.TrimSuffix(ds.NewKey(q.Prefix).String(), "/") + "/")
	rest := q
	rest.Prefix = ""
	var opts []client.ScanOption
	if len(q.Orders) > 0 {
		switch q.Orders[0].(type) {
		case query.OrderByKey:
			rest.Orders = nil
		case query.OrderByKeyDescending:
			rest.Orders, opts = nil, append(opts, client.Reverse())
		}
	}
	sized := !q.KeysOnly || q.ReturnsSizes
	if !sized {
		opts = append(opts, client.KeysOnly())
	}
	next, stop := iter.Pull2(r.scan(ctx, start, client.PrefixEnd(start), opts...))
	results := query.ResultsFromIterator(q, query.Iterator{
		Next: func() (query.Result, bool) {
			row, err, ok := next()
			if !ok || err != nil {
				return query.Result{Error: err}, ok
			}
			key := string(row.Key[len(r.prefix):])
			e := query.Entry{Key: key, Size: -1, Expiration: row.Expires}
			if sized {
				e.Size = len(row.Value)
			}
			if !q.KeysOnly {
				e.Value = row.Value
			}
			return query.Result{Entry: e}, true
		},
		Close: func() error { stop(); return nil },
	})
	return query.NaiveQueryApply(rest, results), nil
}

package datastore

import (
	"context"
	"errors"

	ds "github.com/ipfs/go-datastore"

	"github.com/flotilla-kv/flotilla/client"
)

var errReadOnly = errors.New("the transaction is read-only")

// txn adapts a transaction, which has one context, to calls that each have their own. A call whose
// context ends cancels the whole transaction.
type txn struct {
	reader
	tx       *client.Transaction
	cancel   context.CancelFunc
	readOnly bool
}

// NewTransaction implements ds.TxnDatastore. After a conflict, Commit returns client.ErrConflict.
func (d *Datastore) NewTransaction(ctx context.Context, readOnly bool) (ds.Txn, error) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	tx := d.c.Begin(ctx)
	get := func(ctx context.Context, key []byte) (client.Result, error) {
		defer context.AfterFunc(ctx, cancel)()
		return tx.Get(key)
	}
	scan := func(ctx context.Context, start, end []byte, opts ...client.ScanOption) rows {
		return func(yield func(client.KeyValue, error) bool) {
			defer context.AfterFunc(ctx, cancel)()
			tx.Scan(start, end, opts...)(yield)
		}
	}
	return &txn{reader{d.prefix, get, scan}, tx, cancel, readOnly}, nil
}

func (t *txn) Put(_ context.Context, key ds.Key, value []byte) error {
	if t.readOnly {
		return errReadOnly
	}
	t.tx.Put(t.key(key), value)
	return nil
}

func (t *txn) Delete(_ context.Context, key ds.Key) error {
	if t.readOnly {
		return errReadOnly
	}
	t.tx.Delete(t.key(key))
	return nil
}

func (t *txn) Commit(ctx context.Context) error {
	defer t.cancel()
	defer context.AfterFunc(ctx, t.cancel)()
	return t.tx.Commit()
}

func (t *txn) Discard(context.Context) {
	t.tx.Rollback()
	t.cancel()
}

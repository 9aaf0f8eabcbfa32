package loadtest

import (
	"context"
	"iter"

	"github.com/flotilla-kv/flotilla/client"
)

// Transact reads the keys and writes what change returns.
func (f *Flotilla) Transact(
	ctx context.Context, keys [][]byte, change func(values [][]byte) ([][]byte, error),
) error {
	return f.client().Txn(ctx, func(tx *client.Tx) error {
		values, err := flotillaReader{tx}.Get(keys...)
		if err != nil {
			return err
		}
		writes, err := change(values)
		if err != nil {
			return err
		}
		for i, w := range writes {
			if w != nil {
				tx.Put(keys[i], w)
			}
		}
		return nil
	})
}

// GetAll reads the keys from one snapshot.
func (f *Flotilla) GetAll(ctx context.Context, keys [][]byte) (found int, err error) {
	results, err := f.client().GetAll(ctx, keys...)
	for i := range results {
		if results[i].Version != 0 {
			found++
		}
	}
	return found, err
}

// Snapshot scans the span in a view. Client.Scan would hold the writers that are being measured,
// and an audit needs only whole transactions.
func (f *Flotilla) Snapshot(
	ctx context.Context, start, end []byte, see func(key, value []byte),
) error {
	return f.client().View(ctx, func(r client.Reader) error {
		for row, err := range r.Scan(start, end) {
			if err != nil {
				return err
			}
			see(row.Key, row.Value)
		}
		return nil
	})
}

// Update runs a function with Client.Txn.
func (f *Flotilla) Update(ctx context.Context, run func(Tx) error) error {
	return f.client().Txn(ctx, func(tx *client.Tx) error {
		return run(flotillaTx{flotillaReader{tx}, tx})
	})
}

// View runs a function with Client.View.
func (f *Flotilla) View(ctx context.Context, run func(Reader) error) error {
	return f.client().View(ctx, func(r client.Reader) error { return run(flotillaReader{r}) })
}

// txReader is a client.Tx or a client.Reader.
type txReader interface {
	Get(key []byte) (client.Result, error)
	GetAll(keys ...[]byte) ([]client.Result, error)
	Scan(start, end []byte, opts ...client.ScanOption) iter.Seq2[client.KeyValue, error]
}

type flotillaReader struct{ from txReader }

func (r flotillaReader) Get(keys ...[]byte) ([][]byte, error) {
	read, err := r.from.GetAll(keys...)
	values := make([][]byte, len(read))
	for i := range read {
		values[i] = read[i].Value
	}
	return values, err
}

func (r flotillaReader) Scan(start, end []byte, limit int) (keys, values [][]byte, err error) {
	for row, err := range r.from.Scan(start, end, client.WithLimit(limit)) {
		if err != nil {
			return nil, nil, err
		}
		keys, values = append(keys, row.Key), append(values, row.Value)
	}
	return keys, values, nil
}

type flotillaTx struct {
	flotillaReader
	tx *client.Tx
}

func (t flotillaTx) Put(key, value []byte) { t.tx.Put(key, value) }
func (t flotillaTx) Delete(key []byte)     { t.tx.Delete(key) }

var (
	_ Transactor  = (*Flotilla)(nil)
	_ Interactive = (*Flotilla)(nil)
)

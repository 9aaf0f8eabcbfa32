package loadtest

import (
	"context"
	"errors"
	"fmt"
	"math"
)

// The workloads whose operations have a fixed number of rows. A read that returns another number
// counts as missing.
const (
	MultiGetWorkload = "get-100"
	ScanWorkload     = "scan-50"
	InsertWorkload   = "insert-1000"

	multiGetRows, scanRows, insertRows = 100, 50, 1000

	// Scans start in the first seven eighths of the hashed keys. With minRowRecords, the last
	// eighth has enough rows to complete any scan.
	maxScanStart  = math.MaxUint64 / 8 * 7
	minRowRecords = 1000
)

var errNoMultiGet = errors.New("the store does not support reads of several keys")

// MultiGetter is a Store that can read several keys from one current snapshot.
type MultiGetter interface {
	// GetAll returns how many of the keys exist.
	GetAll(ctx context.Context, keys [][]byte) (found int, err error)
}

// getMany reads consecutive records, whose hashed keys are scattered over the ranges.
func (w *worker) getMany(ctx context.Context) (rows int, err error) {
	store, ok := w.store.(MultiGetter)
	if !ok {
		return 0, errNoMultiGet
	}
	keys := make([][]byte, multiGetRows)
	for i := range keys {
		index := (w.index + uint64(i)) % w.config.Records
		keys[i] = w.config.keys().append(make([]byte, 0, len(w.key)), index)
	}
	return store.GetAll(ctx, keys)
}

func (w *worker) scanMany(ctx context.Context) (rows int, err error) {
	w.key = w.config.keys().appendNumbered(w.key[:0], w.random.Uint64N(maxScanStart))
	return w.store.Scan(ctx, w.key, scanRows)
}

// insertMany writes ascending keys that follow all records, and those of earlier runs.
func (w *worker) insertMany(ctx context.Context) error {
	store, ok := w.store.(BulkWriter)
	if !ok {
		return errors.New("the store does not support writes of several keys")
	}
	prefix := keyspace{prefix: fmt.Sprintf("%s~%x", w.config.KeyPrefix, w.pace.start.UnixMilli())}
	keys, values := make([][]byte, insertRows), make([][]byte, insertRows)
	for i := range keys {
		keys[i] = prefix.appendNumbered(nil, w.index*insertRows+uint64(i))
		values[i] = make([]byte, w.config.ValueSize)
		fillValue(w.random, values[i], w.config.Compressible)
	}
	w.key = append(w.key[:0], keys[0]...)
	return store.PutAll(ctx, keys, values)
}

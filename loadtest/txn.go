package loadtest

import (
	"context"
	"errors"
)

// Transactor is a Store with transactions.
type Transactor interface {
	Store
	// Transact atomically reads the keys and writes the values that change returns. A missing key
	// has a nil value, and a nil write leaves its key unchanged. On a conflict, change runs again.
	// If change returns an error, nothing is written and Transact returns that error.
	Transact(
		ctx context.Context, keys [][]byte, change func(values [][]byte) ([][]byte, error),
	) error
	// Snapshot calls see for every key in [start, end), from one consistent snapshot.
	Snapshot(ctx context.Context, start, end []byte, see func(key, value []byte)) error
}

// Interactive is a Store with transactions whose reads depend on earlier reads.
type Interactive interface {
	Store
	// Update runs f as a serializable transaction, and again after a conflict.
	Update(ctx context.Context, f func(Tx) error) error
	// View runs f once on one snapshot.
	View(ctx context.Context, f func(Reader) error) error
}

// Reader reads from one snapshot.
type Reader interface {
	// Get returns the keys' values. A missing key has a nil value.
	Get(keys ...[]byte) ([][]byte, error)
	// Scan returns the first rows of [start, end). It is only for views.
	Scan(start, end []byte, limit int) (keys, values [][]byte, err error)
}

// Tx is one attempt of a transaction. It must finish reading before it writes.
type Tx interface {
	Reader
	Put(key, value []byte)
	Delete(key []byte)
}

// TransactionResult holds the statistics specific to transactions.
type TransactionResult struct {
	Commits int64 `json:"commits"`
	// RunsPerCommit is the mean number of attempts per commit. A value above 1 indicates conflicts.
	RunsPerCommit float64 `json:"runs_per_commit"`
	// AcrossRanges is the fraction of transactions that spanned several of the initial ranges, or
	// nil if the ranges are unknown.
	AcrossRanges *float64 `json:"across_ranges,omitempty"`
}

func transactionResult(t *counters, rangesKnown bool) *TransactionResult {
	if t.commits == 0 {
		return nil
	}
	r := &TransactionResult{
		Commits: t.commits, RunsPerCommit: float64(t.runs) / float64(t.commits),
	}
	if rangesKnown {
		r.AcrossRanges = new(float64(t.across) / float64(t.commits))
	}
	return r
}

// transact runs a workload's transaction and records its attempts.
func (w *worker) transact(
	ctx context.Context, o *outcome, keys [][]byte, change func([][]byte) ([][]byte, error),
) error {
	store, ok := w.store.(Transactor)
	if !ok {
		return errors.New("the store does not support transactions")
	}
	w.key = append(w.key[:0], keys[0]...) // for gap tracking
	o.runs, o.across = 0, w.gaps.spansRanges(keys)
	return store.Transact(ctx, keys, func(values [][]byte) ([][]byte, error) {
		o.runs++
		return change(values)
	})
}

// rewrite reads and overwrites several records in a transaction.
func (w *worker) rewrite(ctx context.Context, o *outcome) (found bool, err error) {
	chosen := make(map[uint64]bool, w.config.Txns.Keys)
	keys, writes := make([][]byte, w.config.Txns.Keys), make([][]byte, w.config.Txns.Keys)
	for i := range keys {
		index := w.records.next(w.random)
		for chosen[index] {
			index = (index + 1) % w.config.Records
		}
		chosen[index] = true
		keys[i] = w.config.keys().append(nil, index)
		writes[i] = make([]byte, w.config.ValueSize)
		fillValue(w.random, writes[i], w.config.Compressible)
	}
	err = w.transact(ctx, o, keys, func(values [][]byte) ([][]byte, error) {
		found = true
		for _, v := range values {
			found = found && v != nil
		}
		return writes, nil
	})
	return found, err
}

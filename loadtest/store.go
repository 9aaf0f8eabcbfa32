package loadtest

import (
	"context"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// Store is the interface to the store under test. Implementations are safe for
// concurrent use, their reads are linearizable, and they keep no reference to keys
// and values after a call has returned.
type Store interface {
	// Get reads a key. If the key does not exist, found is false and err is nil.
	Get(ctx context.Context, key []byte) (found bool, err error)
	// Put writes a key.
	Put(ctx context.Context, key, value []byte) error
	// ReadModifyWrite reads a key and then writes it, as two separate operations:
	// a write by another client in between is overwritten.
	ReadModifyWrite(ctx context.Context, key, value []byte) (found bool, err error)
	// Scan reads up to limit rows, beginning at start.
	Scan(ctx context.Context, start []byte, limit int) (rows int, err error)
	// ErrorKind returns a short name for the kind of an error. Errors are counted by kind.
	ErrorKind(err error) string
	// Close closes all connections.
	Close() error
}

// Range describes the key span [Start, End). End is empty for the last range.
type Range struct {
	ID         ids.RangeID
	Start, End []byte
	Leader     ids.NodeID // 0 if unknown
}

// RangeLister is a Store that can list its ranges.
type RangeLister interface {
	// Ranges lists the ranges in key order.
	Ranges(ctx context.Context) ([]Range, error)
}

// Warmer is a Store that can be warmed up before a run, so that its first operations are not slow.
type Warmer interface {
	// Warm reads some keys to open every connection and fill its range cache.
	Warm(ctx context.Context, keys [][]byte)
}

// getThenPut implements Store.ReadModifyWrite.
func getThenPut(ctx context.Context, s Store, key, value []byte) (bool, error) {
	found, err := s.Get(ctx, key)
	if err != nil {
		return false, err
	}
	return found, s.Put(ctx, key, value)
}

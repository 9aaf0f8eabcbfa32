package conformance

import (
	"context"
	"fmt"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
)

// reader is what views and transactions have in common.
type reader interface {
	Get(key []byte) (client.Result, error)
}

// Current checks that every way to read several ranges shows a write that was acknowledged to
// another client, whichever leader has the fastest clock and whichever is read first.
func Current(t *testing.T, writer, c *client.Client) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	keys := []string{"current/a", "current/b", "current/c"}
	for _, key := range keys {
		split(ctx, t, writer, key)
	}
	for way, read := range waysToRead(ctx, c) {
		for i := range len(keys) * len(keys) {
			first, written := keys[i/len(keys)], keys[i%len(keys)]
			want := fmt.Sprint(way, " ", i)
			put(ctx, t, writer, written, want)
			if got, err := read([]byte(first), []byte(written)); err != nil || string(got) != want {
				t.Errorf("%s of %s and %s read %q, want %q: %v", way, first, written, got, want, err)
			}
		}
	}
}

// waysToRead returns functions that read two keys at one snapshot, and return the second's value.
func waysToRead(
	ctx context.Context, c *client.Client,
) map[string]func(first, second []byte) ([]byte, error) {
	inTurn := func(r reader, first, second []byte) ([]byte, error) {
		_, _ = r.Get(first) // it chooses the snapshot, and may be absent
		got, err := r.Get(second)
		return got.Value, err
	}
	return map[string]func(first, second []byte) ([]byte, error){
		"View": func(first, second []byte) (value []byte, err error) {
			err = c.View(ctx, func(r client.Reader) (err error) {
				value, err = inTurn(r, first, second)
				return err
			})
			return value, err
		},
		"Txn": func(first, second []byte) (value []byte, err error) {
			err = c.Txn(ctx, func(tx *client.Tx) (err error) {
				value, err = inTurn(tx, first, second)
				return err
			})
			return value, err
		},
		"Begin": func(first, second []byte) ([]byte, error) {
			tx := c.Begin(ctx)
			defer tx.Rollback()
			return inTurn(tx, first, second)
		},
		"GetAll": func(first, second []byte) ([]byte, error) {
			both, err := c.GetAll(ctx, first, second)
			if err != nil {
				return nil, err
			}
			return both[1].Value, nil
		},
		"Scan": func(_, second []byte) ([]byte, error) {
			for row, err := range c.Scan(ctx, []byte("current/"), []byte("current0")) {
				if err != nil || string(row.Key) == string(second) {
					return row.Value, err
				}
			}
			return nil, client.ErrNotFound
		},
	}
}

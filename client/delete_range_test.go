package client_test

import (
	"errors"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
)

func TestStrictBoundsRefuseAnUnboundedDeletion(t *testing.T) {
	t.Parallel()
	c := open(t, clienttest.Start(t, 1), client.WithStrictBounds())
	ctx, key := t.Context(), []byte("log/1")
	for name, deleteRange := range map[string]func(start, end []byte) error{
		"client": func(start, end []byte) error {
			_, err := c.DeleteRange(ctx, start, end)
			return err
		},
		"transaction that ignores the error": func(start, end []byte) error {
			return c.Txn(ctx, func(tx *client.Tx) error {
				_, _ = tx.DeleteRange(start, end)
				return nil
			})
		},
	} {
		must[client.Version](t)(c.Put(ctx, key, nil))
		for _, span := range [][2][]byte{{key, nil}, {key, {}}, {nil, []byte("m")}, {nil, nil}} {
			if err := deleteRange(span[0], span[1]); !errors.Is(err, client.ErrInvalid) {
				t.Errorf("%s, %q: got %v, want ErrInvalid", name, span, err)
			}
		}
		must[client.Result](t)(c.Get(ctx, key))
		if err := deleteRange(key, client.PrefixEnd(key)); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		if _, err := c.Get(ctx, key); !errors.Is(err, client.ErrNotFound) {
			t.Errorf("%s: got %v, want ErrNotFound", name, err)
		}
	}
}

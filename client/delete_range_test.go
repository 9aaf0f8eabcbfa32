package client_test

import (
	"bytes"
	"errors"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
)

func TestADeletionHasAnOpenSideOnlyByName(t *testing.T) {
	t.Parallel()
	c, ctx := open(t, clienttest.Start(t, 1)), t.Context()
	last, m := bytes.Repeat([]byte{0xff}, client.MaxKeyBytes), []byte("m")
	const refused = -1
	for _, tc := range []struct {
		start, end []byte
		prefix     bool // start is a prefix
		deleted    int
	}{
		{m, nil, false, refused}, {m, []byte{}, false, refused}, {nil, m, false, refused},
		{nil, nil, false, refused}, {nil, client.ToEnd(), false, refused}, {nil, nil, true, refused},
		{client.FromStart(), m, false, 2}, {m, client.ToEnd(), false, 3},
		{client.FromStart(), client.ToEnd(), false, 5}, {m, nil, true, 2}, {last[:1], nil, true, 1},
	} {
		for _, inTxn := range []bool{false, true} {
			for _, key := range [][]byte{{0}, []byte("a"), m, []byte("m/1"), last} {
				must[client.Version](t)(c.Put(ctx, key, nil))
			}
			var err error
			switch {
			case inTxn:
				err = c.Txn(ctx, func(tx *client.Tx) error { // ignoring the error must not commit
					if tc.prefix {
						_, _ = tx.DeletePrefix(tc.start)
					} else {
						_, _ = tx.DeleteRange(tc.start, tc.end)
					}
					return nil
				})
			case tc.prefix:
				_, err = c.DeletePrefix(ctx, tc.start)
			default:
				_, err = c.DeleteRange(ctx, tc.start, tc.end)
			}
			deleted := 5
			for row, err := range c.Scan(ctx, nil, nil) {
				must[client.KeyValue](t)(row, err)
				deleted--
			}
			if deleted != max(tc.deleted, 0) || errors.Is(err, client.ErrInvalid) != (tc.deleted == refused) {
				t.Errorf("%.5q to %.5q, in a transaction: %v: deleted %d: %v", tc.start, tc.end, inTxn, deleted, err)
			}
		}
	}
}

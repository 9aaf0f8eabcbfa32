package client_test

import (
	"errors"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
)

func TestCountersKeepTheirExpiryAndSession(t *testing.T) {
	t.Parallel()
	for name, count := range map[string]func(*client.Tx, []byte) error{
		"Add":      func(tx *client.Tx, key []byte) error { tx.Add(key, 1); return nil },
		"Sequence": func(tx *client.Tx, key []byte) error { _, err := tx.Sequence(key, 1); return err },
	} {
		t.Run(name, func(t *testing.T) {
			c, ctx := open(t, clienttest.Start(t, 1)), t.Context()
			stored, buffered, attached, one := []byte("s"), []byte("b"), []byte("a"), []byte("1")
			session, err := c.NewSession(ctx, time.Hour)
			if err != nil {
				t.Fatal(err)
			}
			if _, err := c.PutWith(ctx, stored, one, client.TTL(time.Hour)); err != nil {
				t.Fatal(err)
			}
			err = c.Txn(ctx, func(tx *client.Tx) error {
				_, err := tx.Get(stored)
				tx.PutWith(buffered, one, client.TTL(time.Hour))
				return errors.Join(err, tx.PutDuring(session, attached, one),
					count(tx, stored), count(tx, buffered), count(tx, attached))
			})
			if err := errors.Join(err, session.End(ctx)); err != nil {
				t.Fatal(err)
			}
			for _, key := range [][]byte{stored, buffered} {
				if r, err := c.Get(ctx, key); err != nil || string(r.Value) != "2" || r.Expires.IsZero() {
					t.Errorf("%s: got %+v, %v", key, r, err)
				}
			}
			if _, err := c.Get(ctx, attached); !errors.Is(err, client.ErrNotFound) {
				t.Errorf("the counter outlived its session: %v", err)
			}
		})
	}
}

package client

import (
	"context"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Expire deletes the row of a session and leaves its keys, as the leader of its range does.
func (s *Session) Expire(ctx context.Context) error {
	s.stop()
	return s.c.Txn(ctx, func(tx *Tx) error {
		tx.set(kv.Op{Key: s.key(), Delete: true}, nil)
		return nil
	})
}

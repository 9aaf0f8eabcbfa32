package sim

import (
	"context"
	"errors"
	"time"

	flotilla "github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// expiringPair is two keys, usually in different ranges, that always have the same expiry.
// Transactions give both the same TTL, and single puts keep it.
type expiringPair struct{ created bool }

const firstOfPair, secondOfPair = "k/1/e", "n/9/e"

// usePair changes the pair in one of three ways, and then compares its expiries.
func (t *transactor) usePair() {
	s, choice := t.s, t.rand.IntN(3)
	ttl := flotilla.TTL(between(t.rand, time.Hour, 2*time.Hour))
	first, second := []byte(firstOfPair), []byte(secondOfPair)
	t.background(func(ctx context.Context, env *txnEnv) {
		switch {
		case choice == 0 || !s.pair.created:
			err := env.runner.Txn(ctx, func(tx *flotilla.Tx) error {
				tx.PutWith(first, nil, ttl)
				tx.PutWith(second, nil, ttl)
				return nil
			})
			s.pair.created = s.pair.created || err == nil
		case choice == 1:
			_ = env.runner.Txn(ctx, func(tx *flotilla.Tx) error {
				return errors.Join(tx.SetTTL(first, ttl), tx.SetTTL(second, ttl))
			})
		default:
			put := blindPut(userKey(secondOfPair), []byte("kept"))
			put.Lifetime = kv.Keep
			_, _ = env.Do(ctx, &put)
		}
		_ = env.runner.View(ctx, func(r flotilla.Reader) error {
			both, err := r.GetAll(first, second)
			if err != nil {
				return err
			}
			if s.count("expiries_compared"); !both[0].Expires.Equal(both[1].Expires) {
				s.fail("keys with the same TTL expire at %v and %v", both[0].Expires, both[1].Expires)
			}
			return nil
		})
	})
}

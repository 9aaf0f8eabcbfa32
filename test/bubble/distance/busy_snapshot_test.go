package distance

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

// Transactions that conflict reserve their keys in order. A reader holds the same ranges all at once,
// which must not deadlock with them.
func TestANearbyReaderDoesNotDeadlockWithTransactions(t *testing.T) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		c := newCluster(t, w, near)
		prefix, keys := c.wide(3)
		const trip = 2 * time.Millisecond
		nodes := c.site.Nodes
		w.Separate(trip, w.Clients, nodes[0], nodes[1], nodes[2])
		w.Separate(trip, nodes[0], nodes[1], nodes[2])
		w.Separate(trip, nodes[1], nodes[2])
		ctx, stop := context.WithCancel(c.ctx)
		var stalled atomic.Int32
		var writers sync.WaitGroup
		defer writers.Wait()
		defer stop()
		for i := range 2 * len(keys) {
			from, to := keys[i%len(keys)], keys[(i+1)%len(keys)]
			transfer := func(tx *client.Tx) error {
				_, err := tx.GetAll(from, to)
				tx.Put(from, one)
				tx.Put(to, one)
				return err
			}
			writers.Go(func() {
				for ctx.Err() == nil {
					began := time.Now()
					if err := c.db.Txn(c.ctx, transfer); err != nil {
						t.Error(err)
						return
					}
					if time.Since(began) > 250*time.Millisecond {
						stalled.Add(1)
					}
				}
			})
		}
		reader := w.Clients.Open(c.site.IPs()...)
		for range 20 {
			time.Sleep(25 * trip)
			c.must(reader.Txn(c.ctx, func(tx *client.Tx) error {
				for _, err := range tx.Scan([]byte(prefix), client.PrefixEnd([]byte(prefix))) {
					if err != nil {
						return err
					}
				}
				return nil
			}))
		}
		if n := stalled.Load(); n > 0 {
			t.Errorf("%d transfers took over 250 ms", n)
		}
	})
}

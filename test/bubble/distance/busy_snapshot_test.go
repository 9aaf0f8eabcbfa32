package distance

import (
	"context"
	"slices"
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

// Only transactions that are older than a reader can fail its held rounds. Blind writers that meet
// their own last locks commit in two rounds, which at this distance is long enough for heartbeats.
func TestAGoClientReadsDistantRangesBesideTransactions(t *testing.T) {
	for name, writers := range map[string]int{"one": 1, "three": 3} {
		t.Run(name, func(t *testing.T) {
			bubble.Run(t, func(t *testing.T, w *bubble.World) {
				holdBesideTransactions(newCluster(t, w, regions), writers)
			})
		})
	}
}

func holdBesideTransactions(c *cluster, n int) {
	// The first round waits for locks (5). An older transaction can fail three held rounds: with an
	// attempt that is refused (6), with its locks (2), and with its commit (7). The last held round
	// waits for locks too (7), and pages follow (4).
	const maxRead = 31
	// A transaction waits for one read, and then for its own last locks.
	const maxWrite = maxRead + 5
	prefix, keys := c.wide(3 * n)
	reader := c.w.Clients.Open(c.site.IPs()...)
	scan := func() { c.equal("the scan", c.keysOf(reader.ScanPrefix(c.ctx, []byte(prefix))), keys) }
	getAll := func() {
		_, err := reader.GetAll(c.ctx, keys...)
		c.must(err)
	}
	txn := func() {
		c.must(reader.Txn(c.ctx, func(tx *client.Tx) error {
			_, err := tx.GetAll(keys...)
			return err
		}))
	}
	scan() // looks up the ranges
	ctx, stop := context.WithCancel(c.ctx)
	var writers sync.WaitGroup
	defer writers.Wait()
	defer stop()
	for written := range slices.Chunk(keys, 3) { // one for each leader
		writers.Go(func() { c.writeUntil(ctx, written, roundTrip, maxWrite) })
		time.Sleep(roundTrip * 17 / 10)
	}
	for i, read := range []func(){scan, getAll, txn} {
		var trips []int
		for phase := range time.Duration(8) {
			time.Sleep(2*roundTrip + phase*roundTrip*73/100)
			began := time.Now()
			read()
			trips = append(trips, int(time.Since(began)/roundTrip))
		}
		name := []string{"Scan", "GetAll", "Txn"}[i]
		if c.t.Logf("%s took %v round trips", name, trips); slices.Max(trips) > maxRead {
			c.t.Errorf("want at most %d round trips", maxRead)
		}
	}
}

// writeUntil writes keys in one transaction after another, each within a limit of round trips.
func (c *cluster) writeUntil(ctx context.Context, keys [][]byte, trip time.Duration, limit int) {
	update := func(tx *client.Tx) error {
		for _, key := range keys {
			tx.Put(key, one)
		}
		return nil
	}
	for ctx.Err() == nil {
		began := time.Now()
		if err := c.db.Txn(c.ctx, update); err != nil {
			c.t.Error(err)
			return
		}
		if trips := int(time.Since(began) / trip); trips > limit {
			c.t.Errorf("a transaction took %d round trips, want at most %d", trips, limit)
		}
	}
}

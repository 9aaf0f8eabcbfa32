package distance

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

// A consumer that empties a queue has read its tail, so it conflicts with each new item until it
// reserves the whole queue. A distant consumer must get there within the API's default timeout.
func TestADistantConsumerEmptiesAQueueThatIsWrittenAllTheTime(t *testing.T) {
	for _, trip := range []time.Duration{150 * time.Millisecond, 300 * time.Millisecond} {
		t.Run(trip.String(), func(t *testing.T) {
			bubble.Run(t, func(t *testing.T, w *bubble.World) {
				consumeBesideProducer(newCluster(t, w, near), trip)
			})
		})
	}
}

func consumeBesideProducer(c *cluster, trip time.Duration) {
	prefix, keys := c.wide(2)
	counter, name := keys[0], []byte(prefix+"0001/queue/")
	c.nearby(func() { c.lead(2, prefix) })
	c.w.Separate(trip, c.site.Nodes[1], c.site.Nodes[0], c.site.Nodes[2], c.w.Clients)
	time.Sleep(3 * time.Second) // for the estimates of round-trip times

	producing, stop := context.WithCancel(c.ctx)
	var producer sync.WaitGroup
	defer producer.Wait()
	defer stop()
	producer.Go(func() {
		for producing.Err() == nil {
			if err := recipes.NewQueue(c.db, name).Put(c.ctx, one); err != nil {
				c.t.Error(err)
			}
		}
	})
	time.Sleep(20 * trip)
	for range 3 {
		ctx, cancel := context.WithTimeout(c.ctx, 10*time.Second)
		began, attempts := time.Now(), 0
		var items [][]byte
		err := c.db.Txn(ctx, func(tx *client.Tx) (err error) {
			attempts++
			if _, err = tx.Get(counter); err == nil {
				items, err = recipes.NewQueue(c.db, name).TakeIn(tx, 100)
				tx.Put(counter, fmt.Append(nil, len(items)))
			}
			return err
		})
		cancel()
		c.t.Logf("%d items in %d attempts and %v", len(items), attempts, time.Since(began))
		c.must(err)
		time.Sleep(20 * trip)
	}
}

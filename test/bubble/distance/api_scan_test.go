package distance

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

func TestTheAPIReadsDistantRangesThatAreWrittenAllTheTime(t *testing.T) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		c := newCluster(t, w, regions)
		prefix, keys := c.wide(30)
		ctx, stop := context.WithCancel(c.ctx)
		var writers sync.WaitGroup
		defer writers.Wait()
		defer stop()
		for _, key := range keys[len(keys)-3:] { // one for each leader
			writers.Go(func() {
				for ; ctx.Err() == nil; time.Sleep(roundTrip / 4) { // several are always in flight
					writers.Go(func() {
						if _, err := c.site.Client().Put(c.ctx, key, one); err != nil {
							t.Error(err)
						}
					})
				}
			})
		}
		time.Sleep(2 * roundTrip)
		read := func(maxBytes uint32) (rows int, trips time.Duration) {
			began := time.Now()
			page, err := c.api.Read(c.ctx, &apipb.ReadRequest{
				Spans: []*apipb.Span{{Prefix: []byte(prefix)}}, MaxBytes: maxBytes,
			})
			c.must(err)
			t.Logf("%d rows in %v", len(page.GetRows()), time.Since(began))
			return len(page.GetRows()), time.Since(began) / roundTrip
		}
		// A round that waits for the writes in flight (2), a hold, which waits for them too (2), and
		// its round, with pages for the row and the next (2). The first read has more pages, and looks up
		// the ranges.
		if rows, trips := read(0); rows != len(keys) || trips > 20 {
			t.Errorf("the whole span has %d rows, and took %d round trips", rows, trips)
		}
		if rows, trips := read(1); rows != 1 || trips > 6 {
			t.Errorf("a page of %d rows took %d round trips", rows, trips)
		}
	})
}

// Each attempt reads a little further than the one before, and so beyond what that has verified.
func TestTheAPIReadsTheFirstPageOfADistantQueue(t *testing.T) {
	for name, reverse := range map[string]bool{"forward": false, "reverse": true} {
		t.Run(name, func(t *testing.T) {
			bubble.Run(t, func(t *testing.T, w *bubble.World) {
				readQueue(newCluster(t, w, regions), reverse)
			})
		})
	}
}

func readQueue(c *cluster, reverse bool) {
	prefix, _ := c.wide(3)
	var keys [][]byte
	var puts []client.Op
	for i := range 500 {
		keys = append(keys, fmt.Appendf(nil, "%s0001/%05d", prefix, i))
		puts = append(puts, client.PutOp(keys[i], one))
	}
	for _, result := range c.site.Client().Batch(c.ctx, puts) {
		c.must(result.Err)
	}
	if reverse {
		slices.Reverse(keys)
	}
	ctx, stop := context.WithCancel(c.ctx)
	var consumer sync.WaitGroup
	defer consumer.Wait()
	defer stop()
	consumer.Go(func() {
		for i := 0; i < len(keys) && ctx.Err() == nil; i++ {
			if _, err := c.site.Client().Delete(c.ctx, keys[i]); err != nil {
				c.t.Error(err)
			}
		}
	})
	time.Sleep(2 * roundTrip)
	began := time.Now()
	page, err := c.api.Read(c.ctx, &apipb.ReadRequest{
		Spans: []*apipb.Span{{Prefix: []byte(prefix)}}, MaxBytes: 1000, Reverse: reverse,
	})
	c.must(err)
	trips := int(time.Since(began) / roundTrip)
	if c.t.Logf("%d rows in %d round trips", len(page.GetRows()), trips); trips > 20 {
		c.t.Error("want at most 20 round trips")
	}
}

// A lock at the nearby leader fails a verification at once. That must not make the other leaders
// seem nearby too: reserving their ranges one at a time takes longer than a reservation lasts.
func TestTheAPIReadsDistantRangesBesideATransaction(t *testing.T) {
	// On the shorter link, no node is silent for long enough to be pinged.
	for _, trip := range []time.Duration{roundTrip / 5, roundTrip} {
		t.Run(trip.String(), func(t *testing.T) {
			bubble.Run(t, func(t *testing.T, w *bubble.World) {
				readBesideTransaction(newCluster(t, w, regions), trip)
			})
		})
	}
}

func readBesideTransaction(c *cluster, trip time.Duration) {
	prefix, keys := c.wide(60)
	nodes := c.site.Nodes
	c.w.Separate(trip, nodes[0], nodes[1], nodes[2])
	c.w.Separate(trip, nodes[1], nodes[2])
	c.w.Separate(trip, c.w.Clients, nodes[1], nodes[2])
	time.Sleep(12 * time.Second) // for the estimates of round-trip times
	ctx, stop := context.WithCancel(c.ctx)
	var writer sync.WaitGroup
	defer writer.Wait()
	defer stop()
	writer.Go(func() { c.writeUntil(ctx, keys[:3], trip, 30) }) // one key for each leader
	for range 5 {
		time.Sleep(2 * trip)
		began := time.Now()
		page, err := c.api.Read(c.ctx, &apipb.ReadRequest{
			Spans: []*apipb.Span{{Prefix: []byte(prefix)}},
		})
		c.must(err)
		c.equal("the number of rows", len(page.GetRows()), len(keys))
		trips := int(time.Since(began) / trip)
		if c.t.Logf("a read took %d round trips", trips); trips > 45 {
			c.t.Error("want at most 45 round trips")
		}
	}
}

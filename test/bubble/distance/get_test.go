package distance

import (
	"context"
	"fmt"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/test/bubble"
)

// The leader of the flag is farther than that of the data, so independent reads would see newer flags.
func TestGettingAFlagAndThenItsDataNeverShowsOlderData(t *testing.T) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		c := newCluster(t, w, near)
		c.nearby(func() {
			c.splitAt("data")
			c.splitAt("flag")
			c.splitAt("g")
			c.lead(1, "data")
			c.lead(2, "flag")
		})
		w.Separate(8*time.Millisecond, w.Clients, c.site.Nodes[1])
		db := c.site.Client()
		write := func(i int) {
			for _, key := range []string{"data", "flag"} {
				if _, err := db.Put(c.ctx, []byte(key), []byte(strconv.Itoa(i))); err != nil {
					t.Error(err)
				}
			}
		}
		write(0)
		ctx, stop := context.WithCancel(c.ctx)
		var writer sync.WaitGroup
		defer writer.Wait()
		defer stop()
		writer.Go(func() {
			for i := 1; ctx.Err() == nil; i++ {
				write(i)
			}
		})
		for range 5 {
			out := c.flotilla("", "kv", "get", "flag", "data")
			var flag, data int
			_, err := fmt.Sscanf(out, "flag\t%d\ndata\t%d\n", &flag, &data)
			if err != nil || data < flag {
				t.Fatalf("the data is written first, but the output is %q (%v)", out, err)
			}
		}
	})
}

// A transaction that retried would conflict several times, and then reserve the keys.
func TestGettingBusyKeysFromAfarDelaysNoWriter(t *testing.T) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		c := newCluster(t, w, farClient)
		c.nearby(func() { c.splitAt("b") })
		db := c.site.Client()
		ctx, stop := context.WithCancel(c.ctx)
		var writers sync.WaitGroup
		defer writers.Wait()
		defer stop()
		for _, key := range []string{"a", "b"} {
			_, err := db.Put(c.ctx, []byte(key), nil)
			c.must(err)
			writers.Go(func() {
				for ; ctx.Err() == nil; time.Sleep(roundTrip / 5) {
					began := time.Now()
					_, err := db.Put(c.ctx, []byte(key), nil)
					if took := time.Since(began); err != nil || took > roundTrip/2 {
						t.Errorf("a put beside the nodes took %v (%v)", took, err)
					}
				}
			})
		}
		began := time.Now()
		c.equal("the output", c.flotilla("", "kv", "get", "a", "b"), "a\t\nb\t\n")
		if trips := time.Since(began) / roundTrip; trips > 9 {
			t.Errorf("the command took %d round trips", trips)
		}
	})
}

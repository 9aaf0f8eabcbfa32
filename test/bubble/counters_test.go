package bubble

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// The counters share a range, so a refusal names only one of them. Each has its own writers, so a
// reservation of one does not free the other.
func TestAdditionsThatCannotShareGetTheirTurnAtTwoBusyCounters(t *testing.T) {
	t.Parallel()
	Run(t, func(t *testing.T, w *World) {
		site := w.Site("a", 3)
		db, counters := site.Client(), [][]byte{[]byte("x"), []byte("y")}
		_, err := ops.Call(t.Context(), db, adminpb.AdminClient.SplitRange,
			&adminpb.SplitRangeRequest{Key: kv.UserKey(nil, []byte("m"))})
		w.check(err)
		w.Separate(40*time.Millisecond, site.Nodes[0], site.Nodes[1], site.Nodes[2])
		w.Separate(40*time.Millisecond, site.Nodes[1], site.Nodes[2])
		ctx, stop := context.WithTimeout(t.Context(), 20*time.Second)
		var workers sync.WaitGroup
		defer workers.Wait()
		defer stop()
		for i := range 8 {
			workers.Go(func() {
				time.Sleep(time.Duration(i) * 11 * time.Millisecond)
				for ctx.Err() == nil {
					err := db.Txn(ctx, func(tx *client.Tx) error {
						tx.Put(fmt.Append(nil, "a/", i), nil)
						tx.Add(counters[i%2], -1)
						return nil
					})
					if err != nil && ctx.Err() == nil {
						t.Error(err)
						return
					}
				}
			})
		}
		time.Sleep(500 * time.Millisecond)
		w.check(db.Txn(ctx, func(tx *client.Tx) error {
			tx.Put([]byte("a"), nil)
			tx.Add(counters[0], 1, client.TTL(time.Hour))
			tx.Add(counters[1], 1, client.TTL(time.Hour))
			return nil
		}))
	})
}

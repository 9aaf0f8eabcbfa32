package bubble_test

import (
	"context"
	"fmt"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/bubble"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// The keys are written more often than any round trip, and a hold would expire before the round of
// the distant reader.
func TestReadsOfBusyKeysFinishAtAnyDistance(t *testing.T) {
	for _, trip := range []time.Duration{30 * time.Millisecond, 500 * time.Millisecond} {
		t.Run(fmt.Sprint(trip), func(t *testing.T) {
			bubble.Run(t, func(t *testing.T, w *bubble.World) { readBusyKeys(t, w, trip) })
		})
	}
}

func readBusyKeys(t *testing.T, w *bubble.World, trip time.Duration) {
	site, keys := w.Site("a", 3), [][]byte{[]byte("a"), []byte("z")}
	ctx, stop := context.WithTimeout(t.Context(), time.Minute)
	var writer sync.WaitGroup
	defer writer.Wait()
	defer stop()
	db := site.Client()
	wait.NoError(t, "a split", func() error {
		_, err := ops.Call(ctx, db, adminpb.AdminClient.SplitRange,
			&adminpb.SplitRangeRequest{Key: kv.UserKey(nil, []byte("m"))})
		return err
	})
	write := func(n int) {
		for _, key := range keys {
			if _, err := db.Put(ctx, key, []byte(strconv.Itoa(n))); err != nil && ctx.Err() == nil {
				t.Error(err)
			}
		}
	}
	write(0)
	writer.Go(func() {
		for n := 1; ctx.Err() == nil; n++ {
			write(n)
			time.Sleep(trip / 10)
		}
	})
	w.Separate(trip, w.Clients, site)
	reader := w.Clients.Open(site.IPs()...)
	check := func(what string, got []client.Result, err error) {
		if err != nil || len(got) != 2 {
			t.Fatalf("%s: %d values, %v", what, len(got), err)
		}
		a, _ := strconv.Atoi(string(got[0].Value))
		if z, _ := strconv.Atoi(string(got[1].Value)); z != a && z != a-1 {
			t.Errorf("%s: a is %d and z is %d", what, a, z)
		}
	}
	got, err := reader.GetAll(ctx, keys...)
	check("GetAll", got, err)
	got = nil
	for row, scanErr := range reader.Scan(ctx, nil, nil) {
		got, err = append(got, client.Result{Value: row.Value}), scanErr
	}
	check("Scan", got, err)
	err = reader.Txn(ctx, func(tx *client.Tx) (err error) {
		got, err = tx.GetAll(keys...)
		return err
	})
	check("Txn", got, err)
}

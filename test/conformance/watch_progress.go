package conformance

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
)

// watchProgress checks that a reader has a write once it has confirmed that it is current. Half of
// the writes are transactions, which may still hold locks when they are acknowledged.
func watchProgress(ctx context.Context, t *testing.T, c *client.Client) {
	t.Helper()
	start, end := []byte("watch/"), []byte("watch0")
	progress := c.NewProgress()
	var seen sync.Map
	var running sync.WaitGroup
	defer running.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	running.Go(func() {
		for b, err := range c.Watch(ctx, start, end, client.WithProgress(progress)) {
			if err != nil && ctx.Err() == nil {
				t.Errorf("watch: %v", err)
			}
			for _, e := range b.Events {
				seen.Store(string(e.Key), string(e.Value))
			}
		}
	})
	if err := progress.Wait(ctx, 0); err != nil {
		t.Fatal(err)
	}
	for i := range 10 {
		keys, value := []string{"watch/z", "watched not"}[:1+i%2], fmt.Sprint(i)
		err := c.Txn(ctx, func(tx *client.Tx) error {
			for _, k := range keys {
				tx.Put([]byte(k), []byte(value))
			}
			if len(keys) > 1 {
				tx.Put([]byte("watch/a"), nil)
			}
			return nil
		})
		now, nowErr := c.CurrentVersion(ctx, start, end)
		if err := errors.Join(err, nowErr, progress.Wait(ctx, now)); err != nil {
			t.Fatal(err)
		}
		if got, _ := seen.Load("watch/z"); got != value {
			t.Fatalf("the reader is current with %v, want %s", got, value)
		}
		if err := progress.Wait(ctx, put(ctx, t, c, "watched not", "")); err != nil {
			t.Fatal(err)
		}
	}
	for _, future := range []client.Version{1 << 63, 1<<64 - 1} {
		if err := progress.Wait(ctx, future); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("progress to the future version %d: %v", future, err)
		}
	}
}

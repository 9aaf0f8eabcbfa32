package conformance

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
)

// Watches checks a watch on a span while its keys are written and its ranges split. Every change
// must arrive once and in order, and a watch that resumes at any version must receive exactly the
// later changes.
func Watches(t *testing.T, c *client.Client) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	begin := put(ctx, t, c, "watch/a", "before")
	batches := follow(ctx, t, c, "watch/", "watch0", client.AfterVersion(begin))
	for i := range 30 {
		k := fmt.Sprintf("watch/%c", 'a'+i*7%26)
		if i%10 == 5 {
			split(ctx, t, c, k)
		}
		put(ctx, t, c, k, fmt.Sprint(i))
	}
	if _, err := c.Delete(ctx, []byte("watch/a")); err != nil {
		t.Fatal(err)
	}
	_, err := c.Atomic(ctx, []client.Op{
		client.PutOp([]byte("watch/both/1"), nil), client.PutOp([]byte("watch/both/2"), []byte("2")),
	})
	if err != nil {
		t.Fatal(err)
	}
	put(ctx, t, c, "watched not", "")
	last := put(ctx, t, c, "watch/z", "last")
	all := until(t, batches, last)
	if len(all) != 34 {
		t.Fatalf("received %d changes, want 34: %s", len(all), versions(all))
	}
	checkOrder(t, all)
	for i, e := range all {
		if i+1 < len(all) && all[i+1].Version == e.Version {
			continue // a watch cannot resume within a version
		}
		rest := all[i+1:]
		if len(rest) == 0 {
			break
		}
		again := until(t, follow(ctx, t, c, "watch/", "watch0", client.AfterVersion(e.Version)), last)
		if versions(again) != versions(rest) {
			t.Fatalf("resumed after %d: got %s, want %s", e.Version, versions(again), versions(rest))
		}
	}
	unorderedWatch(ctx, t, c, begin, all)
	watchTransactions(ctx, t, c)
	watchProgress(ctx, t, c)
	watchErrors(ctx, t, c)
}

// unorderedWatch checks that an unordered watch gets the same changes, in order per key.
func unorderedWatch(
	ctx context.Context, t *testing.T, c *client.Client, begin client.Version, all []client.Event,
) {
	t.Helper()
	batches := follow(ctx, t, c, "watch/", "watch0", client.AfterVersion(begin), client.Unordered())
	newest := map[string]client.Version{}
	for n := 0; n < len(all); {
		for _, e := range (<-batches).Events {
			if e.Version <= newest[string(e.Key)] {
				t.Fatalf("%q: %d comes after %d", e.Key, e.Version, newest[string(e.Key)])
			}
			newest[string(e.Key)] = e.Version
			n++
		}
	}
}

// watchTransactions checks that a transaction's writes to several ranges arrive in one batch, at
// one version.
func watchTransactions(ctx context.Context, t *testing.T, c *client.Client) {
	t.Helper()
	begin := put(ctx, t, c, "watch/a", "")
	batches := follow(ctx, t, c, "watch/", "watch0", client.AfterVersion(begin))
	const rounds = 5
	for range rounds {
		err := c.Txn(ctx, func(tx *client.Tx) error {
			for _, k := range []string{"watch/a", "watch/m", "watch/z"} {
				tx.Put([]byte(k), nil)
			}
			return nil
		})
		if err != nil {
			t.Fatalf("transaction: %v", err)
		}
	}
	for seen := 0; seen < rounds; {
		events := (<-batches).Events
		if len(events)%3 != 0 {
			t.Fatalf("received only part of a transaction: %s", versions(events))
		}
		for i, e := range events {
			if e.Version != events[i/3*3].Version {
				t.Fatalf("a transaction has several versions: %s", versions(events))
			}
		}
		seen += len(events) / 3
	}
}

// watchErrors checks the errors of invalid and cancelled watches.
func watchErrors(ctx context.Context, t *testing.T, c *client.Client) {
	t.Helper()
	future := client.Version(uint64(1) << 63)
	for _, err := range c.Watch(ctx, nil, nil, client.AfterVersion(future)) {
		if !errors.Is(err, client.ErrInvalid) {
			t.Errorf("a watch after a future version: %v", err)
		}
	}
	ended, cancel := context.WithCancel(ctx)
	n := 0
	for _, err := range c.Watch(ended, []byte("watch/"), nil) {
		if n++; n == 1 && err == nil {
			cancel() // the watch has begun
			continue
		}
		if !errors.Is(err, context.Canceled) {
			t.Errorf("a watch that was cancelled: %v", err)
		}
	}
	cancel()
}

// WatchFailover checks that a watch continues while each node, including the leader, is stopped in
// turn.
func WatchFailover(t *testing.T, c *client.Client, nodes Nodes) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	awaitTolerance(ctx, t, c)
	begin := put(ctx, t, c, "fail/a", "")
	split(ctx, t, c, "fail/m")
	batches := follow(ctx, t, c, "fail/", "fail0", client.AfterVersion(begin))
	count := 0
	write := func() {
		t.Helper()
		put(ctx, t, c, "fail/a", "")
		last := put(ctx, t, c, "fail/z", "")
		events := until(t, batches, last)
		checkOrder(t, events)
		if len(events) != 2 {
			t.Fatalf("round %d: received %d changes, want 2: %s", count, len(events), versions(events))
		}
		count++
	}
	for node := 1; node <= 3; node++ {
		write()
		nodes.Stop(node)
		write()
		if err := nodes.Restart(node); err != nil {
			t.Fatal(err)
		}
		write()
		awaitTolerance(ctx, t, c)
	}
}

func put(
	ctx context.Context, t *testing.T, c *client.Client, key, value string,
) client.Version {
	t.Helper()
	v, err := c.Put(ctx, []byte(key), []byte(value))
	if err != nil {
		t.Fatalf("put %s: %v", key, err)
	}
	return v
}

// follow runs a watch in the background until the test ends, and returns its batches.
func follow(
	ctx context.Context, t *testing.T, c *client.Client, start, end string,
	opts ...client.WatchOption,
) <-chan client.Batch {
	t.Helper()
	batches := make(chan client.Batch)
	var watcher sync.WaitGroup
	t.Cleanup(watcher.Wait)
	watcher.Go(func() {
		defer close(batches)
		for b, err := range c.Watch(ctx, []byte(start), []byte(end), opts...) {
			if err != nil {
				if ctx.Err() == nil && !errors.Is(err, client.ErrClosed) {
					t.Errorf("watch: %v", err)
				}
				return
			}
			select {
			case batches <- b:
			case <-ctx.Done():
				return
			}
		}
	})
	return batches
}

// until collects events from batches until the watch has reached version last.
func until(
	t *testing.T, batches <-chan client.Batch, last client.Version,
) (all []client.Event) {
	t.Helper()
	for b := range batches {
		all = append(all, b.Events...)
		if b.Version >= last {
			return all
		}
	}
	t.Fatalf("the watch ended before version %d", last)
	return nil
}

func checkOrder(t *testing.T, all []client.Event) {
	t.Helper()
	for i := 1; i < len(all); i++ {
		a, b := all[i-1], all[i]
		if b.Version < a.Version || b.Version == a.Version && string(b.Key) <= string(a.Key) {
			t.Fatalf("%q at %d comes after %q at %d", b.Key, b.Version, a.Key, a.Version)
		}
	}
}

func versions(all []client.Event) (s string) {
	for _, e := range all {
		s += fmt.Sprintf(" %s@%d", e.Key, e.Version)
	}
	return s
}

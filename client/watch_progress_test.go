package client_test

import (
	"context"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// watchInBackground runs body for the batches of a watch on the keys below x, until stop is called.
func watchInBackground(
	t *testing.T, c *client.Client, p *client.Progress, body func(client.Batch),
) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() {
		for b, err := range c.Watch(ctx, nil, []byte("x"), client.WithProgress(p)) {
			if err == nil {
				body(b)
			} else if ctx.Err() == nil {
				t.Error(err)
			}
		}
	})
	synctest.Wait()
	return func() { cancel(); running.Wait() }
}

// waitBriefly is Wait on the fake clock, with a deadline before the first regular poll.
func waitBriefly(t *testing.T, p *client.Progress, v client.Version) error {
	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	return p.Wait(ctx, v)
}

func TestProgressWaitsForTheLoopAndOutlastsAWatch(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := startFake(t, 3)
		c, writer := s.open(t), s.open(t)
		p, release := c.NewProgress(), make(chan struct{})
		stop := watchInBackground(t, c, p, func(b client.Batch) {
			if len(b.Events) > 0 {
				<-release
			}
		})
		version := must[client.Version](t)
		if err := waitBriefly(t, p, version(writer.Put(t.Context(), []byte("y"), nil))); err != nil {
			t.Errorf("a write outside the span: %v", err)
		}
		v := version(writer.Put(t.Context(), []byte("a"), nil))
		if err := waitBriefly(t, p, v); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("while the loop handles the change: %v", err)
		}
		close(release)
		if err := waitBriefly(t, p, v); err != nil {
			t.Errorf("after the loop has handled it: %v", err)
		}
		for _, user := range []*client.Client{c, writer} {
			for _, err := range user.Watch(t.Context(), nil, nil, client.WithProgress(p)) {
				if !errors.Is(err, client.ErrInvalid) {
					t.Fatalf("a second watch: %v", err)
				}
			}
		}
		stop()
		if err := waitBriefly(t, p, v); err == nil || !strings.Contains(err.Error(), "no watch is running") {
			t.Errorf("after the watch has ended: %v", err)
		}

		soon := client.Version(hlc.New(s.Now().UnixMilli()+20, 0))
		waited := make(chan error)
		go func() { waited <- waitBriefly(t, p, soon) }()
		synctest.Wait()
		defer watchInBackground(t, c, p, func(client.Batch) {})()
		if err := <-waited; err != nil {
			t.Errorf("a request from before the watch: %v", err)
		}
	})
}

// The transaction is acknowledged, but one of its ranges still has a lock.
func TestProgressWaitsForALock(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := startFake(t, 3)
		s.Split("m")
		s.Split("x")
		c := s.open(t)
		p := c.NewProgress()
		var events atomic.Int64
		defer watchInBackground(t, c, p, func(b client.Batch) { events.Add(int64(len(b.Events))) })()
		s.Fates(func(_ int, r *kv.Request) clienttest.Fate {
			if r.Verb == kv.VerbResolve {
				return clienttest.Refuse
			}
			return clienttest.Serve
		})
		err := c.Txn(t.Context(), func(tx *client.Tx) error {
			tx.Put([]byte("a"), nil)
			tx.Put([]byte("n"), nil)
			return nil
		})
		if err != nil {
			t.Fatal(err)
		}
		now := must[client.Version](t)(c.CurrentVersion(t.Context(), nil, []byte("x")))
		if err := waitBriefly(t, p, now); !errors.Is(err, client.ErrUnavailable) {
			t.Errorf("under the lock: %v", err)
		}
		s.Fates(nil)
		if err := p.Wait(t.Context(), now); err != nil || events.Load() != 2 {
			t.Errorf("current with %d of 2 changes: %v", events.Load(), err)
		}
	})
}

func TestProgressToAFutureVersionExpiresNoKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := startFake(t, 3)
		c, key := s.open(t), []byte("a")
		p := c.NewProgress()
		defer watchInBackground(t, c, p, func(client.Batch) {})()
		for _, ttl := range []time.Duration{200 * time.Millisecond, 4 * time.Second} {
			v := must[client.Version](t)(c.PutWith(t.Context(), key, nil, client.TTL(ttl)))
			future := v + client.Version(hlc.New(ttl.Milliseconds()+10, 0))
			if err := waitBriefly(t, p, future); !errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("%v ahead: %v", ttl, err)
			}
			if _, err := c.Get(t.Context(), key); err != nil {
				t.Errorf("%v ahead: %v", ttl, err)
			}
			if err := p.Wait(t.Context(), future); err != nil {
				t.Errorf("%v ahead, without a deadline: %v", ttl, err)
			}
		}
	})
}

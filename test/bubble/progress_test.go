package bubble

import (
	"context"
	"errors"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

// counters is a watch's copy of the counters keyA and keyZ.
type counters struct {
	progress *client.Progress
	a, z     atomic.Int64
}

func (m *counters) follow(ctx context.Context, t *testing.T, c *client.Client) {
	for b, err := range c.WatchPrefix(ctx, []byte("k/"), client.WithProgress(m.progress)) {
		if err != nil && ctx.Err() == nil {
			t.Error(err)
		}
		for _, e := range b.Events {
			sum, _ := strconv.ParseInt(string(e.Value), 10, 64)
			map[string]*atomic.Int64{string(keyA): &m.a, string(keyZ): &m.z}[string(e.Key)].Store(sum)
		}
	}
}

// An acknowledged addition may still be a shared lock, or be queued behind another one, and its
// version comes from a node with a fast clock.
func TestAConfirmedWatchHasEveryAcknowledgedAddition(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		site := newApart(t, w)
		w.check(onlyError(site.Client().DeletePrefix(t.Context(), []byte("k/"))))
		w.Separate(4*time.Millisecond, site.Site, site.Site)
		ctx, cancel := context.WithCancel(t.Context())
		var running sync.WaitGroup
		defer running.Wait()
		defer cancel()
		reader := w.Clients.Open(site.IPs()...)
		m := &counters{progress: reader.NewProgress()}
		running.Go(func() { m.follow(ctx, t, reader) })
		w.check(m.progress.Wait(ctx, 0))

		var acknowledged, confirmed atomic.Int64
		for i := range 4 {
			running.Go(func() {
				for ctx.Err() == nil {
					time.Sleep(time.Duration(5+7*i) * time.Millisecond)
					if site.Client().Txn(ctx, func(tx *client.Tx) error {
						tx.Add(keyA, 1)
						tx.Add(keyZ, 1)
						return nil
					}) == nil {
						acknowledged.Add(1)
					}
				}
			})
		}
		running.Go(func() {
			for ; ; time.Sleep(3 * time.Millisecond) {
				want := acknowledged.Load()
				now, err := reader.CurrentVersion(ctx, []byte("k/"), []byte("k0"))
				if err = errors.Join(err, m.progress.Wait(ctx, now)); ctx.Err() != nil {
					return
				}
				if a, z := m.a.Load(), m.z.Load(); err != nil || min(a, z) < want {
					t.Errorf("current with %d and %d of %d additions: %v", a, z, want, err)
					return
				}
				confirmed.Store(want)
			}
		})
		proceed := func() {
			for want := acknowledged.Load() + 16; confirmed.Load() < want && !t.Failed(); {
				time.Sleep(10 * time.Millisecond)
			}
		}
		proceed()
		for _, leader := range []*Node{site.Nodes[4], site.Nodes[0]} {
			leader.Kill()
			proceed()
			leader.Start()
		}
		proceed()
	})
}

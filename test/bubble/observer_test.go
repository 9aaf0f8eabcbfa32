package bubble

import (
	"context"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server"
)

type lastReport struct{ client.Report }

func (*lastReport) Start(ctx context.Context, _ client.Call) context.Context { return ctx }

func (l *lastReport) End(_ context.Context, r client.Report) { l.Report = r }

// The write waits on the node, so the client sees only one slow response.
func TestAnObserverLearnsThatAWriteWaitedForItsKey(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		ctx, site, last := t.Context(), w.Site("a", 1), new(lastReport)
		c, err := client.Open(ctx, endpoints(site.IPs()), w.Clients.Dialer(), client.WithObserver(last))
		w.check(err)
		defer c.Close()
		key := kv.UserKey(nil, []byte("hot"))
		_, err = friend.Of(site.Client()).Do(ctx, &kv.Request{
			Verb: kv.VerbReserve, Key: key, Checks: []kv.Check{{Key: key}}, Ticket: 1,
			Limit: kv.TTLLimit(time.Second),
		})
		w.check(err)

		_, err = c.Put(ctx, []byte("hot"), nil)
		w.check(err)
		if last.Attempts != 1 || last.Waits.Locks < last.Duration/2 || string(last.ContendedKey) != "hot" {
			t.Errorf("a reserved key: %+v", last.Report)
		}
		_, err = c.Put(ctx, []byte("hot"), nil)
		w.check(err)
		if last.Waits != (client.Waits{}) || last.ContendedKey != nil {
			t.Errorf("a free key: %+v", last.Report)
		}
	})
}

func TestAnObserverLearnsThatACallWaitedForTheRateLimit(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		ctx, last := t.Context(), new(lastReport)
		site := w.SecureSite("a", 1, func(cfg *server.Config) { cfg.UserRate = 10 })
		options := append(site.Credentials(), w.Clients.Dialer(), client.WithObserver(last))
		c, err := client.Open(ctx, endpoints(site.IPs()), options...)
		w.check(err)
		defer c.Close()
		for i := 0; i < 100 && last.Attempts < 2; i++ {
			w.check(onlyError(c.Put(ctx, []byte("k"), nil)))
		}
		if waited := last.Waits.Admission; waited == 0 || last.Waits != (client.Waits{Admission: waited}) {
			t.Errorf("%+v", last.Report)
		}
	})
}

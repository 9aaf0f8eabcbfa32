package bubble_test

import (
	"context"
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc/osclock"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/test/bubble"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// firstReads reads writtenKey in each way that can choose a view's snapshot.
var firstReads = map[string]func(client.Reader) error{
	"a get": func(r client.Reader) error { _, err := r.GetAll([]byte(writtenKey)); return err },
	"GetAll": func(r client.Reader) error {
		_, err := r.GetAll([]byte(quietKey), []byte(writtenKey))
		return err
	},
	"a scan": func(r client.Reader) error {
		for _, err := range r.Scan([]byte(writtenKey), nil) {
			return err
		}
		return nil
	},
}

func TestAViewWhoseFirstReadOutlastsAnOutageSucceeds(t *testing.T) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		v := newViews(t, w, 5, 1)
		v.place([]uint64{1, 2, 3}, []uint64{5, 4, 3})
		v.readThrough(5)
		v.must(v.reader.View(t.Context(), readQuietKey))
		group := []uint64{1, 2}
		v.apart(group, w.Cut)
		w.Cut(w.Clients, v.node(1), v.node(2))
		time.Sleep(time.Second)
		var begun, done sync.WaitGroup
		written := make(chan struct{})
		for name, read := range firstReads {
			begun.Add(1)
			done.Go(func() {
				err := v.reader.View(t.Context(), func(r client.Reader) error {
					err := read(r)
					begun.Done()
					if <-written; err == nil {
						err = read(r)
					}
					return err
				})
				if err != nil {
					t.Errorf("%s: %v", name, err)
				}
			})
		}
		time.Sleep(3 * time.Second)
		v.apart(group, w.Heal)
		time.Sleep(3 * time.Second) // until the collector has reconnected too
		w.Heal(w.Clients, v.node(1), v.node(2))
		begun.Wait()
		v.write()
		close(written)
		done.Wait()
	})
}

// Nodes reject stamps that are far ahead. A collector that adopted one would be locked out too, with
// all its callers.
func TestAViewIgnoresANodeWhoseClockIsRejected(t *testing.T) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		var jump atomic.Int64
		v := newViews(t, w, 4, 5, func(cfg *server.Config) {
			if netip.MustParseAddrPort(cfg.Listen).Addr().As4()[3] != 4 {
				return
			}
			base := cfg.Machine.Clock()
			boot, _ := base.Boot()
			cfg.Machine.Clock = func() *osclock.Clock {
				return osclock.NewDrivenOnBoot(boot, func() (wall, monotonic time.Duration) {
					_, uptime := base.Boot()
					ahead := time.Duration(jump.Load())
					return time.Duration(time.Now().UnixNano()) + ahead, uptime + ahead
				})
			}
		})
		v.place([]uint64{1, 2, 3}, []uint64{1, 2, 3})
		v.readThrough(2)
		v.must(v.reader.View(t.Context(), readQuietKey))
		v.apart([]uint64{4}, w.Cut) // or the others would correct its time at once
		jump.Store(int64(time.Hour))
		time.Sleep(2 * time.Second)
		w.Clients.Open(v.site.IPs()[3]) // its greeting issues a timestamp
		v.apart([]uint64{4}, w.Heal)
		ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
		defer cancel()
		for range 10 {
			time.Sleep(time.Second)
			v.must(v.reader.View(ctx, readQuietKey))
		}
	})
}

// A snapshot that a leader chooses is current for its whole range, and so for all later pages.
func TestAPageOfOneRangeWaitsForNoOtherNode(t *testing.T) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		v := newViews(t, w, 3, 1)
		v.place([]uint64{3, 2, 1}, []uint64{3, 2, 1})
		for _, key := range []string{"a1", "a2", "a3"} {
			_, err := v.site.Client().Put(t.Context(), []byte(key), nil)
			v.must(err)
		}
		v.delay(3)
		api := w.Clients.API(v.site.IPs()[2])
		trips := func(span *apipb.Span) (took time.Duration) {
			for range 2 { // the first may open connections
				began := time.Now()
				page, err := api.Read(t.Context(), &apipb.ReadRequest{Spans: []*apipb.Span{span}, Limit: 1})
				if took = time.Since(began); page.GetCursor() == "" {
					t.Fatalf("got %v (%v), want a cursor", page, err)
				}
			}
			return took.Round(farTrip) / farTrip
		}
		two, one := trips(&apipb.Span{Start: []byte("a")}), trips(&apipb.Span{Prefix: []byte("a")})
		if one != 0 || two != 1 {
			t.Errorf("a page of one range took %d round trips, and one of two %d; want 0 and 1", one, two)
		}
	})
}

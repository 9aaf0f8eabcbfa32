package client_test

import (
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// The tests of clienttest.Server.Advance use the fake clock, which shows that nothing waits.

func TestAdvanceExpiresKeysAndSessions(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s, ctx := startFake(t, 3), t.Context()
		s.Split("m")
		c, version := s.open(t), must[client.Version](t)
		session := must[*client.Session](t)(c.NewSession(ctx, time.Minute))
		version(session.Put(ctx, []byte("a"), nil))
		version(c.PutWith(ctx, []byte("n"), nil, client.TTL(time.Hour)))
		for _, step := range []struct {
			d    time.Duration
			want string
		}{
			{time.Minute - time.Millisecond, "an"}, {time.Millisecond, "n"},
			{59*time.Minute - time.Millisecond, "n"}, {time.Millisecond, ""},
		} {
			s.Advance(step.d)
			got := ""
			for row, err := range c.Scan(ctx, nil, nil) {
				if got += string(row.Key); err != nil {
					t.Fatal(err)
				}
			}
			if got != step.want {
				t.Errorf("after another %v: keys %q, want %q", step.d, got, step.want)
			}
		}
		if _, err := session.Put(ctx, []byte("b"), nil); !errors.Is(err, client.ErrSessionEnded) {
			t.Errorf("a write in the session: %v", err)
		}
	})
}

func TestIdleClientsSeeAnAdvance(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s, ctx := startFake(t, 3), t.Context()
		s.Split("m") // the watch must merge two reports
		s.Transfer("m", 2)
		c, watching, key := s.open(t), s.open(t), []byte("a")
		must[client.Version](t)(c.Put(ctx, key, nil))
		var watched atomic.Int64
		defer watchInBackground(t, watching, nil, func(b client.Batch) {
			watched.Store(b.Version.Time().UnixMilli())
		})()
		began := time.Now()
		for _, d := range []time.Duration{time.Second, 24 * time.Hour} {
			s.Advance(d)
			if _, err := c.Get(ctx, key, client.AtTime(s.Now())); err != nil {
				t.Errorf("a read at the new time: %v", err)
			}
			s.Advance(d)
			err := c.Txn(ctx, func(tx *client.Tx) error {
				_, err := tx.Get(key)
				if at := tx.Snapshot().Time(); s.Now().Sub(at) >= d {
					t.Errorf("a transaction reads at %v, but it is %v", at, s.Now())
				}
				return err
			})
			time.Sleep(10 * time.Millisecond)
			if behind := s.Now().UnixMilli() - watched.Load(); err != nil || behind >= d.Milliseconds() {
				t.Errorf("the watch is %d ms behind: %v", behind, err)
			}
		}
		if waited := time.Since(began); waited >= time.Second {
			t.Errorf("waited %v for the new time", waited)
		}
	})
}

// The client chooses the timestamps of these reads by itself.
func TestTheFirstReadAfterAnAdvanceSeesNoExpiredKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s, ctx := startFake(t, 3), t.Context()
		s.Split("m")
		s.Transfer("m", 2)
		c, a, z := s.open(t), []byte("a"), []byte("z")
		for name, found := range map[string]func() bool{
			"GetAll in a transaction": func() (found bool) {
				_ = c.Txn(ctx, func(tx *client.Tx) error {
					found = found || must[[]client.Result](t)(tx.GetAll(a, z))[1].Version != 0
					return nil
				})
				return found
			},
			"a stale read": func() bool {
				_, err := c.Get(ctx, z, client.Stale(5*time.Millisecond))
				return !errors.Is(err, client.ErrNotFound)
			},
		} {
			for _, key := range [][]byte{a, z} {
				must[client.Version](t)(c.PutWith(ctx, key, nil, client.TTL(time.Minute)))
			}
			time.Sleep(10 * time.Millisecond)
			began := time.Now()
			if s.Advance(time.Hour); time.Since(began) != 0 {
				t.Error("Advance has waited for a timer")
			}
			if found() {
				t.Errorf("%s finds the key", name)
			}
		}
	})
}

func TestAClientThatIsCutOffHidesAnAdvanceFromNoOther(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s, ctx, key := startFake(t, 1), t.Context(), []byte("k")
		must[client.Version](t)(s.open(t).PutWith(ctx, key, nil, client.TTL(10*time.Minute)))
		time.Sleep(time.Minute)
		limit := hlc.New(s.Now().Add(time.Minute).UnixMilli(), 0)
		cutOff := friend.Static[client.Client]().WithMaxStamp(func() hlc.Timestamp { return limit })
		var others []*client.Client
		for range 8 {
			c := s.open(t)
			must[client.Result](t)(c.Get(ctx, key))
			must[client.Result](t)(open(t, s.Server, s.dialer(), cutOff).Get(ctx, key))
			others = append(others, c)
		}
		s.Advance(time.Hour)
		for i, c := range others {
			if _, err := c.Get(ctx, key, client.Stale(30*time.Second)); !errors.Is(err, client.ErrNotFound) {
				t.Errorf("client %d read the expired key: %v", i, err)
			}
		}
	})
}

func TestExpirePositionsEndsAWatch(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 3)
	batches := 0
	for _, err := range open(t, s).Watch(t.Context(), nil, nil) {
		if batches++; batches == 1 && err == nil {
			s.ExpirePositions()
		} else if !errors.Is(err, client.ErrTooOld) {
			t.Fatalf("got %v, want ErrTooOld", err)
		}
	}
}

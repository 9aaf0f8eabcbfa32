package client_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// never is an attempt timeout that is never reached.
const never = time.Hour

func TestFailoverFromASilentNodeNeedsNoTimeout(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 3)
	c := open(t, s, client.WithAttemptTimeout(never))
	must[client.Version](t)(c.Put(t.Context(), []byte("k"), []byte("1")))
	s.Fates(func(node int, r *kv.Request) clienttest.Fate {
		if node == 1 {
			return clienttest.Ignore // including pings
		}
		return clienttest.Serve
	})
	s.Transfer("k", 2)
	var users sync.WaitGroup
	for u := range 20 {
		users.Go(func() {
			if _, err := c.Put(t.Context(), fmt.Appendf(nil, "k/%d", u), nil); err != nil {
				t.Errorf("put: %v", err)
			}
		})
	}
	users.Wait()
	// The node recovers, on a new stream if necessary, and becomes leader again.
	s.Fates(nil)
	s.Transfer("k", 1)
	for range 3 {
		must[client.Version](t)(c.Put(t.Context(), []byte("k"), []byte("2")))
	}
}

func TestFailoverFromAKilledNodeIsImmediate(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 3)
	c := open(t, s, client.WithAttemptTimeout(never), client.WithPingAfter(never))
	must[client.Version](t)(c.Put(t.Context(), []byte("k"), []byte("1")))
	arrived := make(chan struct{})
	var once sync.Once
	s.Fates(func(node int, r *kv.Request) clienttest.Fate {
		if node == 1 {
			once.Do(func() { close(arrived) })
			return clienttest.LoseAnswer
		}
		return clienttest.Serve
	})
	var user sync.WaitGroup
	user.Go(func() {
		if _, err := c.Put(t.Context(), []byte("k"), []byte("2")); err != nil {
			t.Errorf("put: %v", err)
		}
	})
	<-arrived
	s.Transfer("k", 3)
	s.Stop(1)
	user.Wait()
	for id, n := range s.Effects() {
		if n != 1 {
			t.Errorf("write %+v was applied %d times", id, n)
		}
	}
}

// Compare-and-swaps run throughout, and none may have an unknown outcome.
func TestRollingRestartFailsNothing(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 3)
	c := open(t, s)
	var stop atomic.Bool
	var users sync.WaitGroup
	defer users.Wait()
	defer stop.Store(true)
	var swaps atomic.Int64
	for u := range 16 {
		key := fmt.Appendf(nil, "counter/%d", u%4)
		users.Go(func() {
			for !stop.Load() {
				if err := swap(t, c, key); err != nil {
					t.Errorf("swap: %v", err)
					return
				}
				swaps.Add(1)
			}
		})
	}
	for range 3 {
		for n := 1; n <= 3; n++ {
			s.Transfer("counter", n%3+1)
			s.Leave(n)
			if err := s.Restart(n); err != nil {
				t.Error(err)
			}
			want := swaps.Load() + 100
			wait.For(t, "100 more swaps", func() bool { return swaps.Load() >= want || t.Failed() })
		}
	}
}

// swap updates a key with a compare-and-swap. A conflict is not an error.
func swap(t *testing.T, c *client.Client, key []byte) error {
	r, err := c.Get(t.Context(), key)
	if err != nil && !errors.Is(err, client.ErrNotFound) {
		return err
	}
	if err != nil {
		_, err = c.CompareAndSwap(t.Context(), key, nil, []byte("x"), client.IfAbsent())
	} else {
		_, err = c.CompareAndSwap(t.Context(), key, r.Value, append(r.Value[:1:1], r.Value...))
	}
	if errors.Is(err, client.ErrConflict) {
		return nil
	}
	return err
}

// A timed-out command must report the endpoints' errors, not "context canceled".
func TestAdminTimeoutReportsEndpointErrors(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 3)
	c := open(t, s)
	ctx, cancel := context.WithCancelCause(t.Context())
	defer cancel(nil)
	asked := 0
	err := c.Admin(ctx, func(ctx context.Context, _ adminpb.AdminClient) error {
		if asked++; asked == 1 {
			return status.Error(codes.Unavailable, "range 1 has no leader")
		}
		cancel(context.DeadlineExceeded) // as a tool does when its timeout expires
		<-ctx.Done()
		return status.FromContextError(ctx.Err()).Err()
	})
	if asked != 2 || !errors.Is(err, client.ErrUnavailable) ||
		!errors.Is(err, context.DeadlineExceeded) {
		t.Fatalf("after %d endpoints: %v", asked, err)
	}
	for _, part := range []string{"the deadline passed", "range 1 has no leader"} {
		if !strings.Contains(err.Error(), part) {
			t.Errorf("the error does not contain %q: %v", part, err)
		}
	}
	if strings.Contains(err.Error(), "context canceled") {
		t.Errorf("text: %v", err)
	}
}

// Open's total timeout is shorter than that of one endpoint.
func TestOpenSkipsAHungEndpoint(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := startFake(t, 1)
		c, err := client.Open(t.Context(), []string{s.hangs(t), s.hangs(t), s.Endpoints()[0]},
			client.WithOpenTimeout(3*time.Second), s.dialer())
		if err != nil {
			t.Fatal(err)
		}
		if err := c.Close(); err != nil {
			t.Error(err)
		}
	})
}

func TestAnAdminCallThatHangsLeavesTimeForTheOtherEndpoints(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := startFake(t, 3)
		c := s.open(t)
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()
		asked := 0
		err := c.Admin(ctx, func(ctx context.Context, _ adminpb.AdminClient) error {
			if asked++; asked < 3 {
				<-ctx.Done()
				return status.FromContextError(ctx.Err()).Err()
			}
			return nil
		})
		if err != nil || asked != 3 {
			t.Fatalf("after %d endpoints: %v", asked, err)
		}
	})
}

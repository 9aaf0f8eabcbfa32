package client_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// The fake clock advances only while all goroutines are idle, so no attempt is in flight when the
// deadline passes. The error then depends only on what happened to the earlier attempts.
func TestErrorOfAWriteAtItsDeadline(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name      string
		fate      clienttest.Fate
		want, not error
	}{
		{"responses lost", clienttest.CutAfter, client.ErrUnknownOutcome, client.ErrUnavailable},
		{"attempts refused", clienttest.Refuse, client.ErrUnavailable, client.ErrUnknownOutcome},
	} {
		t.Run(tc.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := startFake(t, 3)
				c := s.open(t)
				attempts := 0 // guarded by the server's mutex
				s.Fates(func(_ int, r *kv.Request) clienttest.Fate {
					if r.Verb != kv.VerbPut {
						return clienttest.Serve
					}
					attempts++
					return tc.fate
				})
				ctx, cancel := context.WithTimeout(t.Context(), time.Second+time.Nanosecond)
				defer cancel()
				_, err := c.Put(ctx, []byte("user/7"), []byte("v"))
				if !errors.Is(err, tc.want) || errors.Is(err, tc.not) ||
					!errors.Is(err, context.DeadlineExceeded) {
					t.Fatalf("got %v, want %v", err, tc.want)
				}
				prefix := fmt.Sprintf(`put "user/7": %v: the deadline passed`, tc.want)
				if !strings.HasPrefix(err.Error(), prefix) {
					t.Errorf("got %q, want the prefix %q", err, prefix)
				}
				if s.Fates(nil); attempts < 2 {
					t.Errorf("got %d attempts, want retries", attempts)
				}
			})
		})
	}
}

// A retry that is in flight when the context ends would turn a refusal into an unknown outcome. So
// retries stop early, with either kind of timeout, wherever in their cycle it falls.
func TestRefusedWritesAreNotRetriedJustBeforeTheirTimeout(t *testing.T) {
	t.Parallel()
	type timeoutFunc func(context.Context, time.Duration) (context.Context, context.CancelFunc)
	for name, withTimeout := range map[string]timeoutFunc{
		"deadline": context.WithTimeout,
		"idle timeout": func(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
			ctx, keepAlive, cancel := ctxtime.WithIdleTimeout(ctx, d)
			time.Sleep(d / 2)
			keepAlive()
			return ctx, cancel
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := startFake(t, 3)
				c := s.open(t)
				var last atomic.Pointer[time.Time]
				s.Fates(func(_ int, r *kv.Request) clienttest.Fate {
					if r.Verb != kv.VerbDelete {
						return clienttest.Serve
					}
					last.Store(new(time.Now()))
					return clienttest.Refuse
				})
				for timeout := time.Second; timeout < 3*time.Second; timeout += 100 * time.Millisecond {
					ctx, cancel := withTimeout(t.Context(), timeout)
					_, err := c.Delete(ctx, []byte("k"))
					cancel()
					left := time.Since(*last.Load())
					early := left - timeout/10
					if !errors.Is(err, client.ErrUnavailable) || early < 0 || early > time.Second/2 {
						t.Errorf("timeout %v: the last attempt had %v left: %v", timeout, left, err)
					}
				}
			})
		})
	}
}

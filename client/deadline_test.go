package client_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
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

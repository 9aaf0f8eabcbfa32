package admin

import (
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/server/internal/driver"
)

// Tests with real nodes stop the retry clock, so this test checks the limit.
func TestTransientErrorsAreRetriedForTwoSeconds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		a := New(Config{Router: &driver.Router{}})
		for _, c := range []struct {
			name        string
			code        codes.Code
			lasts, took time.Duration
			want        codes.Code
		}{
			{"brief outage", codes.Unavailable, time.Second, time.Second, codes.OK},
			{"long outage", codes.Unavailable, time.Hour, 2 * time.Second, codes.Unavailable},
			{"permanent error", codes.InvalidArgument, time.Hour, 0, codes.InvalidArgument},
		} {
			start := time.Now()
			err := a.retry(t.Context(), isTransient, func() error {
				if time.Since(start) < c.lasts {
					return status.Error(c.code, c.name)
				}
				return nil
			})
			if took := time.Since(start); status.Code(err) != c.want || took != c.took {
				t.Errorf("%s: %v after %v, want %v after %v", c.name, err, took, c.want, c.took)
			}
		}
	})
}

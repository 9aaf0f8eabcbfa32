package rpc

import (
	"context"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestConnectGivesEachSilenceOneTimeout(t *testing.T) {
	const timeout, roundTrip = 500 * time.Millisecond, 300 * time.Millisecond
	for name, c := range map[string]struct{ accepts, want time.Duration }{
		"a host that drops packets": {time.Hour, timeout},
		"a paused process nearby":   {0, timeout},
		"a paused process far away": {roundTrip, roundTrip + timeout},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				dial := func(ctx context.Context, _ string) (net.Conn, error) {
					select {
					case <-ctx.Done():
						return nil, ctx.Err()
					case <-time.After(c.accepts):
						near, far := net.Pipe()
						context.AfterFunc(t.Context(), func() { far.Close() })
						return near, nil
					}
				}
				began := time.Now()
				_, err := Connect(t.Context(), "node", timeout, dial)
				if took := time.Since(began); status.Code(err) != codes.DeadlineExceeded || took != c.want {
					t.Errorf("Connect returned %v after %v, want a timeout after %v", err, took, c.want)
				}
			})
		})
	}
}

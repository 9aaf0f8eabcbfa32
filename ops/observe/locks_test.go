package observe

import (
	"context"
	"fmt"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/ops/browse"
)

type distantConn struct {
	net.Conn
	delay *atomic.Int64
}

func (c distantConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	time.Sleep(time.Duration(c.delay.Load()))
	return n, err
}

func TestLockSearchTimesOutOnlyWithoutProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const locks, timeout = 100, time.Second
		must := func(_ any, err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}
		defer time.Sleep(time.Hour) // lets the delayed reads end
		listener := bufconn.Listen(1 << 20)
		cluster, err := friend.Static[clienttest.Server]().New(1, func(string) (net.Listener, error) {
			return listener, nil
		})
		must(nil, err)
		defer cluster.Close()
		var delay atomic.Int64
		dial := grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			conn, err := listener.DialContext(ctx)
			return distantConn{conn, &delay}, err
		})
		c, err := client.Open(t.Context(), []string{"node:1"}, client.WithDialOptions(dial))
		must(nil, err)
		defer c.Close()
		session, err := c.NewSession(t.Context(), time.Hour)
		must(nil, err)
		for i := range locks {
			must(recipes.NewMutex(c, fmt.Append(nil, "lock", i)).Lock(t.Context(), session))
		}

		delay.Store(int64(timeout / 5))
		began := time.Now()
		report, err := ListLocksUntilIdle(t.Context(), c, browse.New(c), nil, timeout)
		must(nil, err)
		if took := time.Since(began); len(report.Locks) != locks || took <= timeout {
			t.Errorf("found %d locks in %v: %q", len(report.Locks), took, report.Notes)
		}
		delay.Store(int64(time.Minute))
		if _, err := ListLocksUntilIdle(t.Context(), c, browse.New(c), nil, timeout); err == nil {
			t.Error("the search waited for a silent cluster")
		}
	})
}

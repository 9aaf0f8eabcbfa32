package observe

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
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

// distantConn delays each byte that it receives by the same time. A sleep in Read would add up over
// the pieces into which the scheduler happens to divide the responses.
type distantConn struct {
	net.Conn
	arrived *io.PipeReader
}

func newDistantConn(conn net.Conn, delay *atomic.Int64) distantConn {
	type packet struct {
		data []byte
		due  time.Time
	}
	packets := make(chan packet, 1<<12)
	go func() {
		defer close(packets)
		for data := make([]byte, 1<<16); ; {
			n, err := conn.Read(data)
			if err != nil {
				return
			}
			packets <- packet{slices.Clone(data[:n]), time.Now().Add(time.Duration(delay.Load()))}
		}
	}()
	r, w := io.Pipe()
	go func() {
		defer w.Close()
		for p := range packets {
			time.Sleep(time.Until(p.due))
			_, _ = w.Write(p.data) // fails only after Close
		}
	}()
	return distantConn{conn, r}
}

func (c distantConn) Read(p []byte) (int, error) { return c.arrived.Read(p) }
func (c distantConn) Close() error               { return errors.Join(c.arrived.Close(), c.Conn.Close()) }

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
			if err != nil {
				return nil, err
			}
			return newDistantConn(conn, &delay), nil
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

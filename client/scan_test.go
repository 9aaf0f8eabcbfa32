package client_test

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Time spent in the loop body does not count against the page timeout, and the client keeps the
// snapshot alive meanwhile.
func TestScanLoopMayPause(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := startFake(t, 1)
		c, err := client.Open(t.Context(), s.Endpoints(), s.dialer())
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = c.Close() }()
		const rows = kv.MaxScanLimit + 10
		var ops []client.Op
		for i := range rows {
			ops = append(ops, client.PutOp(fmt.Appendf(nil, "k%06d", i), []byte("v")))
		}
		for _, r := range c.Batch(t.Context(), ops) {
			if r.Err != nil {
				t.Fatal(r.Err)
			}
		}
		const timeout = time.Second
		touched := make(chan time.Time, 100)
		s.Fates(func(_ int, r *kv.Request) clienttest.Fate {
			if r.Verb == kv.VerbScan && r.Limit == 1 && r.Timestamp != 0 {
				touched <- time.Now()
			}
			return clienttest.Serve
		})
		n := 0
		for _, err := range c.Scan(t.Context(), nil, nil, client.WithPageTimeout(timeout)) {
			if err != nil {
				t.Fatalf("after %d rows: %v", n, err)
			}
			if n++; n == 5 {
				for began := time.Now(); (<-touched).Sub(began) < 2*timeout; {
				}
			}
		}
		if n != rows {
			t.Errorf("%d rows", n)
		}
		// A slow cluster still causes a timeout.
		s.Fates(func(int, *kv.Request) clienttest.Fate { return clienttest.Ignore })
		for _, err := range c.Scan(t.Context(), nil, nil, client.WithPageTimeout(timeout)) {
			if err == nil {
				t.Error("got a row from an unresponsive cluster")
			}
		}
	})
}

func TestAScanHoldsAllKeysOnlyIfItsCallerMayReadThem(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := startFake(t, 1)
		c, err := client.Open(t.Context(), s.Endpoints(), s.dialer())
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = c.Close() }()
		at, err := c.Put(t.Context(), []byte("k"), nil)
		if err != nil {
			t.Fatal(err)
		}
		holdsAll := make(chan bool, 1)
		s.Fates(func(_ int, r *kv.Request) clienttest.Fate {
			if _, end := r.HeldSpan(); r.Verb == kv.VerbScan {
				holdsAll <- end == nil
			}
			return clienttest.Serve
		})
		var v client.Version
		options := []client.ScanOption{client.AtVersion(at), client.ReportSnapshot(&v), client.HoldOnlySpan()}
		for n, want := range []bool{false, true, false} {
			for _, err := range c.ScanPrefix(t.Context(), []byte("k"), options[:n+1]...) {
				if got := <-holdsAll; err != nil || got != want {
					t.Errorf("with %d options: holds all keys: %v, %v", n+1, got, err)
				}
			}
		}
	})
}

package muxport

import (
	"bytes"
	"context"
	"net/http"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/server/membudget"
)

// receiveWithoutMemory receives a call's message on a node whose budget is used up.
func receiveWithoutMemory(ctx context.Context) error {
	in, err := membudget.Next(ctx, 4<<20)
	if err != nil {
		return err
	}
	budget := membudget.New(1 << 20)
	for {
		claim := budget.ConnAt(nil).Claim(membudget.Call)
		defer claim.Release()
		if claim.TryGrow(in.Size) != nil {
			_, err = in.Receive(ctx, claim)
			return err
		}
	}
}

// net/http returns a connection's window only for the bytes that handlers have read.
func TestUploadsThatLackMemoryStopNoOtherCall(t *testing.T) {
	t.Parallel()
	for _, size := range []int{membudget.Small + 1, 48 << 10, 64 << 10} {
		synctest.Test(t, func(t *testing.T) {
			c := connect(t, serveEcho(t).dial(1), http.HTTP2Config{})
			check(t, c.echo(jsonType, "", 1))
			body := message(size)
			var uploads sync.WaitGroup
			for range 300 {
				uploads.Go(func() {
					if c.send(grpcType, "/full/Receive", "", bytes.NewReader(body), nil) == nil {
						t.Errorf("an upload of %d bytes got memory", size)
					}
				})
			}
			synctest.Wait()
			began := time.Now()
			if check(t, c.echo(grpcType, "", 100_000)); time.Since(began) > 0 {
				t.Errorf("a call had to wait behind uploads of %d bytes", size)
			}
			uploads.Wait()
		})
	}
}

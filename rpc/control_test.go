package rpc

import (
	"context"
	"strconv"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// headers records a call's response headers.
type headers struct {
	grpc.ServerTransportStream
	all metadata.MD
}

func (h *headers) SetHeader(md metadata.MD) error {
	h.all = metadata.Join(h.all, md)
	return nil
}

// A new client gets the current time from a control call, so the stamp must be current even if the
// node has been idle for hours.
func TestAnIdleNodeReportsTheCurrentTime(t *testing.T) {
	t.Parallel()
	clock := hlc.NewHybrid(fixedClock{wall: 90_000}, hlc.New(1000, 0), time.Second)
	clock.SetBound(hlc.New(100_000, 0))
	h := &headers{}
	_, err := StampServer(clock, 1)(grpc.NewContextWithServerTransportStream(t.Context(), h), nil,
		&grpc.UnaryServerInfo{}, func(context.Context, any) (any, error) { return nil, nil })
	if err != nil {
		t.Fatal(err)
	}
	stamp, err := strconv.ParseUint(h.all.Get(stampKey)[0], 10, 64)
	if err != nil || hlc.Timestamp(stamp).Wall() != 90_000 {
		t.Errorf("the node reports time %d, %v", hlc.Timestamp(stamp).Wall(), err)
	}
}

func TestTheConnectionsToARemovedNodeClose(t *testing.T) {
	t.Parallel()
	const stays, leaves = 2, 3
	book := newBook()
	tr := startNode(t, book, 1, nil).tr
	for _, n := range []ids.NodeID{stays, leaves} {
		book.set(n, "127.0.0.1:1")
		if _, err := tr.Conn(n); err != nil {
			t.Fatal(err)
		}
		if _, err := tr.ConnForClients(n); err != nil {
			t.Fatal(err)
		}
	}
	book.mu.Lock()
	delete(book.addrs, leaves)
	book.mu.Unlock()
	var all []*controlConn
	tr.mu.Lock()
	for _, c := range tr.controls {
		c.unresolved.Store(unusedLimit)
		all = append(all, c)
	}
	tr.mu.Unlock()
	wait.For(t, "the watchdog to close two connections", func() bool {
		tr.mu.Lock()
		defer tr.mu.Unlock()
		return len(tr.controls) == 2
	})
	for _, c := range all {
		if closed := c.conn.GetState() == connectivity.Shutdown; closed != (c.node == leaves) {
			t.Errorf("a connection to %v is closed: %v", c.node, closed)
		}
	}
}

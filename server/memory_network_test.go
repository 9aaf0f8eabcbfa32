package server

import (
	"fmt"
	"io"
	"net"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/http2"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/rpc"
	"github.com/flotilla-kv/flotilla/server/membudget"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// smallBudget gives a node the budget of one with 512 MiB, and an etcd port.
func smallBudget(cfg *Config) { cfg.ClientBytes, cfg.Etcd = 64<<20, "127.0.0.1:0" }

// exchangeWindows opens an HTTP/2 connection, and returns the window that the server offers.
func exchangeWindows(t *testing.T, addr string, offer uint32) (uint32, net.Conn) {
	t.Helper()
	conn, err := net.Dial("tcp", addr)
	noErrors(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	frames := http2.NewFramer(conn, conn)
	_, err = io.WriteString(conn, http2.ClientPreface)
	noErrors(t, err, frames.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: offer}))
	frame, err := frames.ReadFrame()
	noErrors(t, err)
	window, _ := frame.(*http2.SettingsFrame).Value(http2.SettingInitialWindowSize)
	return window, conn
}

// A stream carries one window per round trip.
func TestWindowsSuitLongLinksWithoutExhaustingASmallNode(t *testing.T) {
	t.Parallel()
	const large = 4 << 20
	r, _ := apiNode(t, smallBudget)
	for _, addr := range []string{r.n.s.APIAddr(), r.n.s.etcdAddr()} {
		if window, _ := exchangeWindows(t, addr, large); window <= 100<<10 {
			t.Errorf("with a window of %d bytes, a put of 100 kB takes two round trips", window)
		}
	}
	native := r.n.endpoints()[0]
	sum, first := exchangeWindows(t, native, large)
	if sum < large {
		t.Errorf("the first client got a window of %d bytes", sum)
	}
	for range 100 {
		window, _ := exchangeWindows(t, native, large)
		sum += window
	}
	if int64(sum) > r.n.cfg.ClientBytes {
		t.Errorf("the clients' windows add up to %d MiB", sum>>20)
	}
	if window, _ := exchangeWindows(t, native, rpc.NodeWindow); window < large {
		t.Errorf("among many clients, a node got a window of %d bytes", window)
	}
	noErrors(t, first.Close())
	wait.For(t, "the large window to pass to another client", func() bool {
		window, conn := exchangeWindows(t, native, large)
		return conn.Close() == nil && window >= large
	})
}

// A page must queue for memory once, and with calls of its own size.
func TestAPageThatExceedsItsReservationIsEstimated(t *testing.T) {
	t.Parallel()
	const batches, batchRows = 50, 100
	r, api := apiNode(t, smallBudget)
	conn, err := rpc.Dial(r.n.s.etcdAddr())
	noErrors(t, err)
	defer func() { _ = conn.Close() }()
	value := make([]byte, 500)
	for batch := range batches {
		txn, writes := &pb.TxnRequest{}, []*apipb.Write{}
		for i := range batchRows {
			key := fmt.Sprintf("k%04d", batch*batchRows+i)
			put := &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key), Value: value}}
			txn.Success = append(txn.Success, &pb.RequestOp{Request: put})
			writes = append(writes, putOf(key, string(value)))
		}
		api.write(writes...)
		_, err := pb.NewKVClient(conn).Txn(t.Context(), txn)
		noErrors(t, err)
	}
	for _, c := range []struct{ rows, limit, maxPerRow int }{
		{100, 0, 600}, {600, 0, 600}, {3000, 0, 600}, {1200, 2400, 600},
		{5000, 5000, 600}, {5000, 0, 1200}, // the leader reads only the start of these
	} {
		start, end := []byte("k"), fmt.Appendf(nil, "k%04d", c.rows)
		list := keyspace.Encode(&pb.RangeRequest{Key: start, RangeEnd: end, Limit: int64(c.limit)})
		for _, request := range []kv.Request{
			{Verb: kv.VerbAsk, Key: kv.KeyspaceHead("default"), Value: list},
			{
				Verb: kv.VerbScan, Key: kv.UserKey(nil, start), End: kv.UserKey(nil, end),
				Limit: uint32(c.limit),
			},
		} {
			request.ResponseLimit = membudget.Small
			refusal, err := r.n.submit(t.Context(), &request)
			noErrors(t, err)
			needed := refusal.NeededBytes()
			if perRow := needed / c.rows; perRow < len(value) || perRow > c.maxPerRow {
				t.Errorf("%v of %+v: the estimate is %d bytes", request.Verb, c, needed)
			}
			request.ResponseLimit = uint32(needed)
			page, err := r.n.submit(t.Context(), &request)
			noErrors(t, err)
			if page.DataBytes() < c.rows*len(value) {
				t.Errorf("%v of %+v: got %d bytes, %v", request.Verb, c, page.DataBytes(), page.Code)
			}
		}
	}
}

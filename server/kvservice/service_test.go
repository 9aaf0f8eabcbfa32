package kvservice

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/framecodec"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges"
	"github.com/flotilla-kv/flotilla/rpc"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// frozenClock never advances.
type frozenClock struct{ wall int64 }

func (c frozenClock) Wall() int64              { return c.wall }
func (c frozenClock) Monotonic() time.Duration { return 0 }

// fakeTable holds every request until the test responds to it.
type fakeTable struct {
	mu       sync.Mutex
	held     []heldRequest
	arrived  atomic.Int64
	answerAt bool // answer within Submit
}

type heldRequest struct {
	req  *kv.Request
	done func(*kv.Response)
}

func (f *fakeTable) submitAll(calls []ranges.Call) {
	for _, c := range calls {
		f.submit(c.Request, c.Done)
	}
}

func (f *fakeTable) submit(r *kv.Request, done func(*kv.Response)) {
	f.arrived.Add(1)
	if f.answerAt {
		done(&kv.Response{ID: r.ID, Value: r.Key})
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.held = append(f.held, heldRequest{r, done})
}

func (f *fakeTable) release() []heldRequest {
	f.mu.Lock()
	defer f.mu.Unlock()
	held := f.held
	f.held = nil
	return held
}

// testService is a running Service with one stream to it.
type testService struct {
	t     testing.TB
	k     *Service
	table *fakeTable
	clock *hlc.Hybrid
	conn  *grpc.ClientConn
	s     grpc.ClientStream
	heard chan hlc.Timestamp

	version atomic.Uint64 // of the cluster
}

func openService(t testing.TB, hello *metapb.Hello) (*testService, error) {
	t.Helper()
	const slots = 1 << 16
	d := &testService{t: t, table: &fakeTable{}, heard: make(chan hlc.Timestamp, slots)}
	d.clock = hlc.NewHybrid(frozenClock{wall: 1000}, hlc.New(1000, 0), time.Second)
	d.clock.SetBound(hlc.New(5000, 0))
	k := New(Config{
		Submit: d.table.submitAll, Clock: d.clock, Self: 3, Cluster: 9,
		OnRejectedStamp: func(ts hlc.Timestamp) { d.heard <- ts },
		ClusterVersion:  func() version.Cluster { return version.Cluster(d.version.Load()) },
		Hello:           func() *metapb.Hello { return &metapb.Hello{NodeId: 3, ClusterId: 9} },
	})
	d.k = k
	srv := rpc.NewServer()
	k.Register(srv)
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	go func() { _ = srv.Serve(ln) }()
	t.Cleanup(srv.Stop)
	conn, err := rpc.Dial(ln.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	d.conn = conn
	d.s, err = conn.NewStream(context.Background(),
		&grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, "/flotilla.KV/Stream")
	if err != nil {
		t.Fatal(err)
	}
	data, err := proto.Marshal(hello)
	if err != nil {
		t.Fatal(err)
	}
	d.write(kv.AppendHello(nil, hlc.New(1000, 5), data))
	f, err := d.receive()
	if err == nil && f.Kind != kv.FrameHello {
		t.Fatalf("the response to a hello has kind %d", f.Kind)
	}
	return d, err
}

func goodHello() *metapb.Hello {
	return &metapb.Hello{ProtocolMin: rpc.ProtocolMin, ProtocolMax: rpc.ProtocolMax, ClusterId: 9}
}

func (d *testService) write(frame []byte) {
	if err := d.s.SendMsg(&framecodec.Raw{Data: frame}); err != nil {
		d.t.Log(err) // the next receive returns the reason
	}
}

func (d *testService) receive() (*kv.Frame, error) {
	var raw framecodec.Raw
	if err := d.s.RecvMsg(&raw); err != nil {
		return nil, err
	}
	f := &kv.Frame{}
	return f, kv.DecodeFrame(raw.Data, f)
}

// responses receives n responses.
func (d *testService) responses(n int) []kv.Response {
	d.t.Helper()
	var all []kv.Response
	for len(all) < n {
		f, err := d.receive()
		if err != nil {
			d.t.Fatal(err)
		}
		all = append(all, f.Responses...)
	}
	return all
}

func gets(from, n int) []kv.Request {
	reqs := make([]kv.Request, n)
	for i := range reqs {
		reqs[i] = kv.Request{
			ID: uint64(from + i), Verb: kv.VerbGet, Key: []byte{kv.UserPrefix, byte(i)},
		}
	}
	return reqs
}

func TestResponsesArriveOutOfOrderAndOnce(t *testing.T) {
	t.Parallel()
	d, err := openService(t, goodHello())
	if err != nil {
		t.Fatal(err)
	}
	const total = 1000
	d.write(kv.AppendRequests(nil, hlc.New(1001, 0), gets(1, total)))
	arrive(d, total)
	held := d.table.release()
	for i := len(held) - 1; i >= 0; i-- {
		// A response without an ID is still matched to its request.
		held[i].done(&kv.Response{Value: held[i].req.Key})
	}
	seen := map[uint64]bool{}
	for _, r := range d.responses(total) {
		if seen[r.ID] || r.ID == 0 || r.ID > total || r.Value[1] != byte(r.ID-1) {
			t.Fatalf("response %d seen before %v, value %v", r.ID, seen[r.ID], r.Value)
		}
		seen[r.ID] = true
	}
	if d.clock.Peek() < hlc.New(1001, 0) {
		t.Fatal("the frame's timestamp was not adopted")
	}
}

func TestStreamIsNotReadBeyondItsBound(t *testing.T) {
	t.Parallel()
	d, err := openService(t, goodHello())
	if err != nil {
		t.Fatal(err)
	}
	const total = maxStreamRequests + 500
	d.write(kv.AppendRequests(nil, hlc.New(1000, 9), gets(1, total)))
	arrive(d, maxStreamRequests)
	answered := 0
	for answered < total {
		held := d.table.release()
		if len(held) > maxStreamRequests {
			t.Fatalf("%d requests in flight, the bound is %d", len(held), maxStreamRequests)
		}
		for _, h := range held {
			h.done(&kv.Response{ID: h.req.ID})
		}
		if len(held) > 0 {
			answered += len(d.responses(len(held)))
		}
	}
}

func TestClientsReachOnlyUserKeys(t *testing.T) {
	t.Parallel()
	user, end := []byte{kv.UserPrefix, 1}, []byte{kv.EndPrefix}
	system := []byte{kv.SystemPrefix, 1}
	long := append([]byte{kv.UserPrefix}, make([]byte, kv.MaxKeyBytes+1)...)
	for _, c := range []struct {
		req  kv.Request
		fine bool
	}{
		{kv.Request{Verb: kv.VerbGet, Key: user}, true},
		{kv.Request{Verb: kv.VerbGet, Key: system}, false},
		{kv.Request{Verb: kv.VerbGet}, false},
		{kv.Request{Verb: kv.VerbPut, Key: long}, false},
		{kv.Request{Verb: kv.VerbPut, Key: end}, false},
		{kv.Request{Verb: kv.VerbScan, Key: user, End: end}, true},
		{kv.Request{Verb: kv.VerbScan, Key: user, End: []byte{kv.EndPrefix, 0}}, false},
		{kv.Request{Verb: kv.VerbScan, Key: user}, false},
		{kv.Request{Verb: kv.VerbScan, Key: system, End: end}, false},
		{kv.Request{Verb: kv.VerbDeleteRange, Key: user, End: []byte{0xff}}, false},
		{kv.Request{Verb: kv.VerbReadTimestamp, Key: user}, true},
		{kv.Request{Verb: kv.VerbAtomic, Ops: []kv.Op{{Key: user}}}, true},
		{kv.Request{Verb: kv.VerbAtomic, Ops: []kv.Op{{Key: user}, {Key: system}}}, false},
		{kv.Request{Verb: kv.VerbAtomic, Key: system, Ops: []kv.Op{{Key: user}}}, false},
		{kv.Request{Verb: 99, Key: system}, false},
	} {
		if bad := authorize(&c.req, nil, nil); (bad == nil) != c.fine {
			t.Errorf("%v of %x to %x: got error %v, want accepted %v",
				c.req.Verb, c.req.Key[:min(len(c.req.Key), 3)], c.req.End, bad, c.fine)
		}
	}
}

func TestFrameWithFutureTimestampIsRejected(t *testing.T) {
	t.Parallel()
	d, err := openService(t, goodHello())
	if err != nil {
		t.Fatal(err)
	}
	d.write(kv.AppendRequests(nil, hlc.New(9000, 0), gets(1, 2)))
	for _, r := range d.responses(2) {
		if r.Code != kv.CodeUnavailable || r.RetryAfterMillis == 0 {
			t.Fatalf("%v, retry after %d", r.Code, r.RetryAfterMillis)
		}
	}
	if n := d.table.arrived.Load(); n > 0 {
		t.Fatalf("%d requests of the frame were handled", n)
	}
}

func TestForeignClientsAreRejected(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(*metapb.Hello){
		"another cluster":   func(h *metapb.Hello) { h.ClusterId = 8 },
		"meant for n4":      func(h *metapb.Hello) { h.ToNodeId = 4 },
		"upgrade the older": func(h *metapb.Hello) { h.ProtocolMin, h.ProtocolMax = 7, 8 },
	} {
		h := goodHello()
		change(h)
		if _, err := openService(t, h); err == nil {
			t.Errorf("%s: accepted", name)
		} else if name != "another cluster" && !strings.Contains(err.Error(), name) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestHalfClosedStreamStillGetsResponses(t *testing.T) {
	t.Parallel()
	d, err := openService(t, goodHello())
	if err != nil {
		t.Fatal(err)
	}
	d.write(kv.AppendRequests(nil, hlc.New(1000, 9), gets(1, 3)))
	if err := d.s.CloseSend(); err != nil {
		t.Fatal(err)
	}
	arrive(d, 3)
	for _, h := range d.table.release() {
		h.done(&kv.Response{ID: h.req.ID})
	}
	d.responses(3)
	if _, err := d.receive(); err == nil || err.Error() != "EOF" {
		t.Fatalf("after the last response: %v", err)
	}
}

func TestDrainNotifiesClientsAndFinishesRequests(t *testing.T) {
	t.Parallel()
	d, err := openService(t, goodHello())
	if err != nil {
		t.Fatal(err)
	}
	d.write(kv.AppendRequests(nil, hlc.New(1000, 9), gets(1, 3)))
	arrive(d, 3)
	d.k.Leave()
	if f, err := d.receive(); err != nil || f.Kind != kv.FrameLeaving {
		t.Fatalf("%+v, %v", f, err)
	}
	// Requests that are already in flight when the leaving frame is sent are also served.
	d.write(kv.AppendRequests(nil, hlc.New(1000, 9), gets(4, 2)))
	if err := d.s.CloseSend(); err != nil {
		t.Fatal(err)
	}
	arrive(d, 5)
	for _, h := range d.table.release() {
		h.done(&kv.Response{ID: h.req.ID})
	}
	d.responses(5)
	if _, err := d.receive(); err == nil || err.Error() != "EOF" {
		t.Fatalf("after the last response: %v", err)
	}
	wait.For(t, "the stream to end", func() bool { return d.k.Streams() == 0 })
}

func BenchmarkStream(b *testing.B) {
	for _, batch := range []int{1, 8, 32, 256} {
		b.Run(fmt.Sprint(batch), func(b *testing.B) {
			d, err := openService(b, goodHello())
			if err != nil {
				b.Fatal(err)
			}
			d.table.answerAt = true
			b.ReportAllocs()
			for b.Loop() {
				d.write(kv.AppendRequests(nil, hlc.New(1000, 9), gets(1, batch)))
				for n := 0; n < batch; {
					f, err := d.receive()
					if err != nil {
						b.Fatal(err)
					}
					n += len(f.Responses)
				}
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*batch), "ns/req")
		})
	}
}

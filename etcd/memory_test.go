package etcd

import (
	"bytes"
	"context"
	"errors"
	"io"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/procedure"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// memory is a backend with one keyspace in memory.
type memory struct {
	mu      sync.Mutex
	changes []procedure.Change // in version order
	clock   hlc.Timestamp
	news    chan struct{} // closed on each write
	lost    chan struct{} // closed to fail the range watches
	began   chan struct{} // receives a value for each new range watch
	slow    sync.Mutex    // blocks the range watches while locked
	interp  keyspace.Interpreter
	elected atomic.Uint64 // the timestamp at which the leader began to serve
	scanned int           // value bytes visited by scans
	size    int64         // what the keyspace reports as its size
	held    atomic.Pointer[queryHook]
}

type queryHook = func(ctx context.Context, request []byte) error

// beforeQuery sets a function to call before each query. The server's leader probes are queries
// too, and may run at any time.
func (m *memory) beforeQuery(f queryHook) { m.held.Store(&f) }

func newMemory() *memory {
	return &memory{
		clock: 1, news: make(chan struct{}), lost: make(chan struct{}), began: make(chan struct{}, 1000),
		interp: keyspace.NewInterpreter(0, 0, nil),
	}
}

func (m *memory) Members() []Member {
	return []Member{{ID: 1, Clients: "10.0.0.1:2379"}, {ID: 2, Clients: "10.0.0.2:2379"}, {ID: 3}}
}

func (m *memory) Do(ctx context.Context, r *kv.Request) (*kv.Response, error) {
	if held := m.held.Load(); held != nil && r.Verb == kv.VerbAsk {
		if err := (*held)(ctx, r.Value); err != nil {
			return nil, err
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	rows := &memoryRows{m: m, at: m.clock}
	if r.Timestamp != 0 {
		rows.at = r.Timestamp
	}
	if r.Verb == kv.VerbKeepAlive { // leases never expire in this backend
		if ttl, found := rows.Get(r.Key); found {
			return &kv.Response{Value: ttl}, nil
		}
		return &kv.Response{Code: kv.CodeNotFound}, nil
	}
	if r.Verb == kv.VerbAsk {
		answer, err := m.interp.Query(r.Key, r.Value, rows)
		return &kv.Response{Value: answer, Timestamp: rows.at, Instant: hlc.Timestamp(m.elected.Load())}, err
	}
	p, err := m.interp.Parse(r.Key, r.Value)
	if err != nil {
		return nil, err
	}
	result := p.Run(rows)
	resp := &kv.Response{Value: result.Answer}
	if len(result.Rows) > 0 {
		m.clock++
		resp.Timestamp = m.clock
		for _, row := range result.Rows {
			m.changes = append(m.changes, procedure.Change{
				Key: row.Key, Value: row.Value, Version: m.clock, Deleted: row.Delete,
			})
		}
		close(m.news)
		m.news = make(chan struct{})
	}
	return resp, nil
}

// replica describes a replica that has every write, and leaves reads to the leader if it can.
func (m *memory) replica([]byte) Replica {
	m.mu.Lock()
	defer m.mu.Unlock()
	return Replica{Closed: m.clock}
}

// lose fails all range watches, as the loss of a leader does.
func (m *memory) lose() {
	m.mu.Lock()
	defer m.mu.Unlock()
	close(m.lost)
	m.lost = make(chan struct{})
}

func (m *memory) Watch(
	ctx context.Context, _, _, previous []byte, changed func([]Change, hlc.Timestamp) error,
) error {
	m.mu.Lock()
	after, lost := m.clock, m.lost
	m.mu.Unlock()
	if err := changed(nil, after); err != nil {
		return err
	}
	m.began <- struct{}{}
	for {
		m.slow.Lock()
		gone := isClosed(lost)
		m.slow.Unlock()
		if gone {
			return errors.New("the leader was lost")
		}
		m.mu.Lock()
		news, upto := m.news, m.clock
		var list []Change
		for _, c := range m.changes {
			if c.Version > after {
				out := Change{Key: c.Key, Value: c.Value, Version: c.Version, Deleted: c.Deleted}
				if len(previous) > 0 && bytes.HasPrefix(c.Key, previous) {
					out.Previous, _ = (&memoryRows{m, c.Version - 1}).Get(c.Key)
				}
				list = append(list, out)
			}
		}
		m.mu.Unlock()
		if err := changed(list, upto); err != nil {
			return err
		}
		after = upto
		select {
		case <-news:
		case <-lost:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// memoryRows is a snapshot of the rows, with their history.
type memoryRows struct {
	m  *memory
	at hlc.Timestamp
}

func (r *memoryRows) Size() int64              { return r.m.size }
func (r *memoryRows) Past() procedure.Past     { return r }
func (r *memoryRows) Collected() hlc.Timestamp { return 0 }
func (r *memoryRows) ResponseLimit() int       { return 0 }
func (r *memoryRows) NeedBytes(int)            {}
func (r *memoryRows) Now() hlc.Timestamp       { return r.at }
func (r *memoryRows) At(timestamp hlc.Timestamp) procedure.Rows {
	return &memoryRows{r.m, min(timestamp, r.at)}
}

func (r *memoryRows) newest(key []byte) *procedure.Change {
	for i := len(r.m.changes) - 1; i >= 0; i-- {
		if c := &r.m.changes[i]; c.Version <= r.at && bytes.Equal(c.Key, key) {
			return c
		}
	}
	return nil
}

func (r *memoryRows) Get(key []byte) ([]byte, bool) {
	if c := r.newest(key); c != nil && !c.Deleted {
		return c.Value, true
	}
	return nil, false
}

func (r *memoryRows) Version(key []byte, timestamp hlc.Timestamp) (hlc.Timestamp, bool) {
	c := (&memoryRows{r.m, min(timestamp, r.at)}).newest(key)
	if c == nil || c.Deleted {
		return 0, false
	}
	return c.Version, true
}

func (r *memoryRows) Scan(start, end []byte, _ int, visit func(key, value []byte) bool) {
	var keys [][]byte
	for _, c := range r.m.changes {
		if c.Version <= r.at && bytes.Compare(start, c.Key) <= 0 && bytes.Compare(c.Key, end) < 0 {
			keys = append(keys, c.Key)
		}
	}
	slices.SortFunc(keys, bytes.Compare)
	for _, key := range slices.CompactFunc(keys, bytes.Equal) {
		value, found := r.Get(key)
		if r.m.scanned += len(value); found && !visit(key, value) {
			return
		}
	}
}

func (r *memoryRows) Visit(start, end []byte, visit func(key, value []byte) bool) {
	r.Scan(start, end, 0, func(key, value []byte) bool {
		key, value = slices.Clone(key), slices.Clone(value)
		defer clear(key) // exposes a caller that keeps the slices
		defer clear(value)
		return visit(key, value)
	})
}

func (r *memoryRows) Count(start, end []byte) (n int64) {
	r.Scan(start, end, 0, func(_, _ []byte) bool { n++; return true })
	return n
}

func (r *memoryRows) Changes(
	start, end []byte, after hlc.Timestamp, _ int,
) (list []procedure.Change, reached hlc.Timestamp) {
	for _, c := range r.m.changes {
		if after < c.Version && c.Version <= r.at &&
			bytes.Compare(start, c.Key) <= 0 && bytes.Compare(c.Key, end) < 0 {
			list = append(list, c)
		}
	}
	return list, r.at
}

// stream is a client's watch stream.
type stream struct {
	grpc.ServerStream
	ctx      context.Context
	requests chan *pb.WatchRequest
	answers  chan *pb.WatchResponse
}

func (s *stream) Context() context.Context { return s.ctx }

func (s *stream) Send(r *pb.WatchResponse) error {
	select {
	case s.answers <- proto.CloneOf(r):
		return nil
	case <-s.ctx.Done():
		return s.ctx.Err()
	}
}

func (s *stream) Recv() (*pb.WatchRequest, error) {
	select {
	case r, more := <-s.requests:
		if !more {
			return nil, io.EOF
		}
		return r, nil
	case <-s.ctx.Done():
		return nil, io.EOF
	}
}

// serve returns a server for the in-memory keyspace. It stops when the test ends.
func serve(t *testing.T, m *memory) *Server {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	s := New(Config{Backend: m, Logger: slog.New(slog.DiscardHandler), ProgressEvery: time.Hour})
	s.ctx = ctx
	t.Cleanup(func() {
		cancel()
		s.running.Wait()
	})
	return s
}

// open opens a stream.
func open(t *testing.T, s *Server) *stream {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	c := &stream{
		ctx: ctx, requests: make(chan *pb.WatchRequest), answers: make(chan *pb.WatchResponse, 100),
	}
	var serving sync.WaitGroup
	serving.Go(func() {
		if err := s.Watch(c); err != nil && t.Context().Err() == nil {
			t.Errorf("the stream ended: %v", err)
		}
	})
	t.Cleanup(func() {
		cancel()
		serving.Wait()
	})
	return c
}

// next returns the next response.
func (s *stream) next(t *testing.T) *pb.WatchResponse {
	t.Helper()
	return wait.Receive(t, "a watch response", s.answers)
}

// watch opens a watch and returns its ID.
func (s *stream) watch(t *testing.T, r *pb.WatchCreateRequest) int64 {
	t.Helper()
	s.requests <- &pb.WatchRequest{
		RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r},
	}
	created := s.next(t)
	if !created.Created || created.Canceled {
		t.Fatalf("first watch response is %v", created)
	}
	return created.WatchId
}

func put(t *testing.T, s *Server, key string) int64 {
	t.Helper()
	r, err := s.Put(t.Context(), &pb.PutRequest{Key: []byte(key), Value: []byte("v")})
	if err != nil {
		t.Fatal(err)
	}
	return r.Header.Revision
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

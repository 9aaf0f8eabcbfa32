package migrate

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/test/bubble"
	"github.com/flotilla-kv/flotilla/test/wait"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func wantError(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Fatalf("got error %v, want one with %q", err, text)
	}
}

// node is a cluster of one node. One keyspace stands in for the source, behind a proxy.
type node struct {
	c       *client.Client
	site    *bubble.Site
	proxies int
}

func startNode(t *testing.T, w *bubble.World) *node {
	dir := t.TempDir() // a node needs a real disk to write a snapshot
	site := w.Site("a", 1, func(c *server.Config) { c.Data, c.Machine.Disk = dir+"/d", nil })
	return &node{c: site.Client(), site: site}
}

// side is an etcd client of a keyspace.
type side struct {
	pb.KVClient
	pb.LeaseClient
	pb.WatchClient
	pb.MaintenanceClient
	pb.AuthClient
	t    *testing.T
	ctx  context.Context
	conn *grpc.ClientConn
	n    *node
}

func (n *node) use(t *testing.T, name string) *side {
	t.Helper()
	conn := n.site.Tools.Etcd(n.site.IPs()[0], name,
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(64<<20))).Conn
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	t.Cleanup(cancel)
	return &side{
		pb.NewKVClient(conn), pb.NewLeaseClient(conn), pb.NewWatchClient(conn),
		pb.NewMaintenanceClient(conn), pb.NewAuthClient(conn), t, ctx, conn, n,
	}
}

func (s *side) put(key, value string, lease int64) int64 {
	s.t.Helper()
	r, err := s.Put(s.ctx, &pb.PutRequest{Key: []byte(key), Value: []byte(value), Lease: lease})
	must(s.t, err)
	return r.Header.Revision
}

func (s *side) del(key, end string) int64 {
	s.t.Helper()
	r, err := s.DeleteRange(s.ctx, &pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(end)})
	must(s.t, err)
	return r.Header.Revision
}

func (s *side) grant(id, ttl int64) {
	s.t.Helper()
	_, err := s.LeaseGrant(s.ctx, &pb.LeaseGrantRequest{ID: id, TTL: ttl})
	must(s.t, err)
}

func (s *side) revoke(id int64) {
	s.t.Helper()
	_, err := s.LeaseRevoke(s.ctx, &pb.LeaseRevokeRequest{ID: id})
	must(s.t, err)
}

func (s *side) lease(id int64) *pb.LeaseTimeToLiveResponse {
	s.t.Helper()
	r, err := s.LeaseTimeToLive(s.ctx, &pb.LeaseTimeToLiveRequest{ID: id, Keys: true})
	must(s.t, err)
	return r
}

func (s *side) compact(revision int64) {
	s.t.Helper()
	_, err := s.Compact(s.ctx, &pb.CompactionRequest{Revision: revision})
	must(s.t, err)
}

// disarm makes a source accept writes again after a cutover.
func (s *side) disarm() {
	s.t.Helper()
	r := &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, Alarm: pb.AlarmType_NOSPACE}
	_, err := s.Alarm(s.ctx, r)
	must(s.t, err)
}

// all reads all keys at a revision, or at the current one if that is 0.
func (s *side) all(revision int64) *pb.RangeResponse {
	s.t.Helper()
	r, err := s.Range(s.ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Revision: revision})
	must(s.t, err)
	r.Header.RaftTerm = 0 // each keyspace has its own
	return r
}

func (s *side) watch(from int64) pb.Watch_WatchClient {
	s.t.Helper()
	stream, err := s.Watch(s.ctx)
	must(s.t, err)
	must(s.t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
		CreateRequest: &pb.WatchCreateRequest{
			Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: from, PrevKv: true,
		},
	}}))
	_, err = stream.Recv()
	must(s.t, err)
	return stream
}

// events reads a watch up to a revision.
func (s *side) events(stream pb.Watch_WatchClient, last int64) (list []*mvccpb.Event) {
	s.t.Helper()
	for len(list) == 0 || list[len(list)-1].Kv.ModRevision < last {
		r, err := stream.Recv()
		must(s.t, err)
		if r.Canceled {
			s.t.Fatalf("the watch was cancelled: %v", r)
		}
		list = append(list, r.Events...)
	}
	return list
}

func sameEvents(t *testing.T, got, want []*mvccpb.Event) {
	t.Helper()
	for i := range min(len(got), len(want)) {
		if !proto.Equal(got[i], want[i]) {
			t.Fatalf("event %d is %.300s, want %.300s", i, got[i], want[i])
		}
	}
	if len(got) != len(want) {
		t.Fatalf("got %d events, want %d", len(got), len(want))
	}
}

// proxy is a member of the source. It forwards the calls that a migration may make to a keyspace.
type proxy struct {
	t        *testing.T
	endpoint Endpoint
	to       *side
	server   *grpc.Server
	// edit, if set, may change the response to a method or delay it.
	edit     atomic.Pointer[func(method string, response []byte) []byte]
	snapshot []byte // replaces the keyspace's, which has no history
}

func startProxy(t *testing.T, to *side, snapshot []byte) *proxy {
	t.Helper()
	to.n.proxies++
	host := to.n.site.Tools
	listener, err := host.Listen("tcp", fmt.Sprint(host.IP(), ":", 2379+to.n.proxies))
	must(t, err)
	p := &proxy{t: t, snapshot: snapshot, to: to, endpoint: Endpoint{
		Address: listener.Addr().String(), Dial: host.Dial,
	}}
	p.server = grpc.NewServer(grpc.UnknownServiceHandler(p.forward), grpc.WaitForHandlers(true))
	go func() { _ = p.server.Serve(listener) }()
	t.Cleanup(p.server.Stop)
	return p
}

// forward relies on an empty message keeping all fields as unknown ones. Every call of a migration
// has one request.
func (p *proxy) forward(_ any, in grpc.ServerStream) error {
	full, _ := grpc.MethodFromServerStream(in)
	method, request := path.Base(full), &emptypb.Empty{}
	if err := in.RecvMsg(request); err != nil {
		return err
	}
	switch method {
	case "Range", "Watch", "LeaseLeases", "LeaseTimeToLive", "AuthStatus", "Authenticate", "Alarm":
	case "Txn":
		r := &pb.TxnRequest{}
		_ = proto.Unmarshal(request.ProtoReflect().GetUnknown(), r)
		for _, op := range append(r.Success, r.Failure...) {
			if op.GetRequestRange() == nil {
				p.t.Errorf("the migration sent %v to the source", op)
			}
		}
	case "Snapshot":
		if p.snapshot != nil {
			return in.SendMsg(&pb.SnapshotResponse{Blob: p.snapshot})
		}
	default:
		p.t.Errorf("the migration called %s at the source", method)
	}
	md, _ := metadata.FromIncomingContext(in.Context())
	ctx := metadata.NewOutgoingContext(in.Context(), metadata.MD{"token": md["token"]})
	both := &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}
	out, err := p.to.conn.NewStream(ctx, both, full)
	if err == nil {
		err = errors.Join(out.SendMsg(request), out.CloseSend())
	}
	for err == nil {
		response := &emptypb.Empty{}
		if err = out.RecvMsg(response); err != nil {
			break
		}
		if edit := p.edit.Load(); edit != nil {
			response.ProtoReflect().SetUnknown((*edit)(method, response.ProtoReflect().GetUnknown()))
		}
		err = in.SendMsg(response)
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

// editResponses makes a proxy pass the responses of a method to edit.
func editResponses[M proto.Message](p *proxy, name string, edit func(M)) {
	f := func(method string, response []byte) []byte {
		if method != name {
			return response
		}
		var none M
		m := none.ProtoReflect().New().Interface().(M)
		_ = proto.Unmarshal(response, m)
		edit(m)
		response, _ = proto.Marshal(m)
		return response
	}
	p.edit.Store(&f)
}

// snapshotWithHistory returns etcd's snapshot of a history that is compacted up to a revision.
func snapshotWithHistory(t *testing.T, events []*mvccpb.Event, compacted int64) []byte {
	t.Helper()
	at := func(revision int64, sub int) []byte {
		b := append(binary.BigEndian.AppendUint64(nil, uint64(revision)), '_')
		return binary.BigEndian.AppendUint64(b, uint64(sub))
	}
	name := filepath.Join(t.TempDir(), "db")
	db, err := bbolt.Open(name, 0o600, &bbolt.Options{NoSync: true})
	must(t, err)
	must(t, db.Update(func(tx *bbolt.Tx) error {
		keys, _ := tx.CreateBucket([]byte("key"))
		meta, _ := tx.CreateBucket([]byte("meta"))
		for i, e := range events {
			key, kv := at(e.Kv.ModRevision, i), e.Kv
			if e.Type == mvccpb.Event_DELETE {
				key, kv = append(key, 't'), &mvccpb.KeyValue{Key: kv.Key}
			}
			value, _ := proto.Marshal(kv)
			must(t, keys.Put(key, value))
		}
		return meta.Put([]byte("scheduledCompactRev"), at(compacted, 0))
	}))
	must(t, db.Close())
	file, err := os.ReadFile(name)
	must(t, err)
	sum := sha256.Sum256(file)
	return append(file, sum[:]...)
}

// scenario is a migration from one keyspace to another.
type scenario struct {
	t              *testing.T
	n              *node
	name           string
	source, target *side
	member         *proxy
}

func (n *node) scenario(t *testing.T, name string) *scenario {
	s := &scenario{t: t, n: n, name: name, source: n.use(t, name+"-source"), target: n.use(t, name)}
	s.member = startProxy(t, s.source, nil)
	return s
}

// process is a running migration.
type process struct {
	stop     context.CancelFunc
	done     chan error
	result   Result
	progress atomic.Pointer[Progress]
}

func (s *scenario) start(change ...func(*Options)) *process {
	ctx, stop := context.WithCancel(s.t.Context())
	p := &process{stop: stop, done: make(chan error, 1)}
	p.progress.Store(&Progress{})
	o := Options{
		Name: s.name, Endpoints: []Endpoint{s.member.endpoint}, History: AllHistory,
		Interval: 20 * time.Millisecond,
		Progress: func(now Progress) { p.progress.Store(&now) },
		Logf:     s.t.Logf,
	}
	for _, f := range change {
		f(&o)
	}
	var running sync.WaitGroup
	running.Go(func() {
		var err error
		p.result, err = Run(ctx, s.n.c, o)
		p.done <- err
	})
	s.t.Cleanup(running.Wait)
	return p
}

func cutover(o *Options) { o.Cutover = true }
func reload(o *Options)  { o.Reload = true }

func (s *scenario) ended(p *process) error {
	s.t.Helper()
	return wait.Receive(s.t, "the migration to end", p.done)
}

func (s *scenario) interrupt(p *process) {
	s.t.Helper()
	p.stop()
	_ = s.ended(p)
}

// verified waits until a process has applied and verified a revision.
func (s *scenario) verified(p *process, revision int64) {
	s.t.Helper()
	wait.For(s.t, fmt.Sprint("the verification of revision ", revision), func() bool {
		if len(p.done) > 0 {
			s.t.Fatalf("the migration ended: %v", <-p.done)
		}
		return p.progress.Load().Verified >= revision
	})
}

func (s *scenario) status() *metapb.MigrationStatus {
	s.t.Helper()
	status, err := newMigrator(s.n.c, Options{Name: s.name}).status(s.t.Context())
	must(s.t, err)
	return status
}

func (s *scenario) wantEqual(revision int64) {
	s.t.Helper()
	if got, want := s.target.all(revision), s.source.all(revision); !proto.Equal(got, want) {
		s.t.Fatalf("at revision %d, the keyspace has %.500s, want %.500s", revision, got, want)
	}
}

func (s *scenario) wantReadOnly() {
	s.t.Helper()
	_, err := s.target.Put(s.target.ctx, &pb.PutRequest{Key: []byte("k")})
	wantError(s.t, err, "read-only")
}
